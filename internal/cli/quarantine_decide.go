package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/node/api/schema"
)

// recordSelection names the records in quarantine that a command restores or discards. To mean
// all of them takes a word.
type recordSelection struct {
	quarantineFilter

	All bool `xor:"which" help:"All records in quarantine."`
}

// fetchSelected returns the records that are meant, by node.
func (c *recordSelection) fetchSelected(ctx context.Context, r ClusterFlags) (states []QuarantineState, count int, failed error) {
	if !c.All && !c.filtersKeys() {
		return nil, 0, Usagef("say which records: --key BUCKET/KEY, --bucket NAME or --all; starling quarantine lists them")
	}
	states, failed = c.fetchStates(ctx, r, 0)
	for _, s := range states {
		count += len(s.Records)
	}
	if count == 0 && failed == nil && c.Key != nil {
		failed = fmt.Errorf("nothing of %s/%s is in quarantine: see starling quarantine", c.Key.Bucket, c.Key.Name)
	}
	return states, count, failed
}

// Resolution is what became of one record.
type Resolution struct {
	schema.QuarantineResult

	Error string `json:"error,omitempty"`
}

// resolveTimeout is longer than a node takes for one record.
const resolveTimeout = 35 * time.Second

// resolveRecords has the nodes restore or discard the records one by one, and shows how
// far it is. What failed is in the outcomes; the error tells of it.
func resolveRecords(ctx context.Context, env *Env, what string, states []QuarantineState, count int) (all []Resolution, failed error) {
	all = make([]Resolution, 0, count)
	progress := NewProgress(env, what, "records", count)
	defer progress.Close()
	var first error
	failures := 0
	for _, s := range states {
		for _, r := range s.Records {
			if ctx.Err() != nil {
				return all, ctx.Err()
			}
			out, err := resolveRecord(ctx, s.endpoint, what, r)
			if err != nil {
				failures++
				if first == nil {
					first = fmt.Errorf("%s at %s: %w", formatRecordName(r.Bucket, r.Key, r.ItemKind, r.Item), s.Node, err)
				}
			}
			all = append(all, out)
			progress.AddOne(0)
		}
	}
	if failures > 0 {
		failed = fmt.Errorf("%s failed for %s of %s; what is wrong may pass, and nothing is done twice if you repeat it: %w",
			what, humanize.Comma(int64(failures)), english.Plural(count, "record", ""), first)
	}
	return all, failed
}

func resolveRecord(ctx context.Context, o AdminEndpoint, what string, r schema.QuarantinedRecord) (Resolution, error) {
	var out Resolution
	out.Node, out.Bucket, out.Key, out.ItemKind, out.Item, out.Hash = o.Name, r.Bucket, r.Key, r.ItemKind, r.Item, r.Hash
	target := fmt.Sprintf("%s/quarantine/%s/%s/%s?hash=%s", o.URL, what, r.Bucket, r.Key, r.Hash)
	if r.ItemKind != "" {
		target += "&item_kind=" + r.ItemKind + "&item=" + r.Item
	}
	err := CallJSONWithin(ctx, resolveTimeout, http.MethodPost, target, &out)
	if err != nil {
		out.Error = err.Error()
		for _, s := range r.Siblings {
			out.Siblings = append(out.Siblings, schema.SiblingResult{QuarantinedSibling: s})
		}
	}
	return out, err
}

type quarantineRestoreCmd struct {
	ClusterFlags
	OutputFlags
	recordSelection
}

// Help is the detail below the flags.
func (*quarantineRestoreCmd) Help() string {
	return `Every value is written again as a new write that has seen nothing: it replaces
nothing, and is a sibling of what its key holds. Type, metadata and the time at
which it expires are kept. Once a quorum of owners has it on disk, the record
leaves the quarantine. A value that lives already is not written again, nor is
one that another write replaced. Repeating it adds nothing.

An item of a set, a hash or a sorted set, and a counter, has one value alone: it is
written only where none is. One that is older than another value there stays in
quarantine, and so does a later one: set the value that you want.

A record of deletes, or of values that were replaced or have expired, has nothing
to restore: it stays until it is discarded.

Examples:
  starling quarantine restore --key carts/ann
  starling quarantine restore --bucket carts --node n2
  starling quarantine restore --all -o json`
}

// Run restores what was chosen and prints what became of it.
func (c *quarantineRestoreCmd) Run(ctx context.Context, env *Env) error {
	states, count, failed := c.fetchSelected(ctx, c.ClusterFlags)
	if states == nil || c.Key != nil && count == 0 {
		return failed
	}
	all, err := resolveRecords(ctx, env, "restore", states, count)
	if err != nil {
		failed = err
	}
	if err := c.Print(env.Stdout, all, func(p *Page) { printRestoredRecords(p, all) }); err != nil {
		return err
	}
	return failed
}

func printRestoredRecords(p *Page, all []Resolution) {
	if len(all) == 0 {
		p.Linef("nothing to restore is in quarantine")
		return
	}
	p.AddRow("NODE", "KEY", "SIBLINGS", "SIZE", "RESULT")
	idle, beside := 0, 0
	for _, s := range all {
		switch {
		case s.Removed || s.Error != "":
		case slices.ContainsFunc(s.Siblings, func(v schema.SiblingResult) bool { return v.Became == string(quarantine.Beside) }):
			beside++
		default:
			idle++
		}
		var size uint64
		for _, v := range s.Siblings {
			size += v.Length
		}
		p.AddRow(s.Node, formatRecordName(s.Bucket, s.Key, s.ItemKind, s.Item), len(s.Siblings), humanize.IBytes(size), s.formatOutcome())
	}
	p.Linef("%s restored", countRemoved(all))
	if idle > 0 {
		p.Linef("with nothing to restore, and left in quarantine: %s; starling quarantine discard removes such",
			english.Plural(idle, "record", ""))
	}
	if beside > 0 {
		p.Linef("where another value is, and left in quarantine: %s; set the value that you want, then discard",
			english.Plural(beside, "record", ""))
	}
}

// outcomeLabels are the words for what became of siblings, in the order in which they
// are told.
var outcomeLabels = []struct {
	became quarantine.Fate
	word   string
}{
	{quarantine.Restored, "restored"},
	{quarantine.There, "there already"},
	{quarantine.Replaced, "replaced since"},
	{quarantine.Expired, "expired"},
	{quarantine.Deletion, "delete"},
	{quarantine.Beside, "another value there"},
	{quarantine.Nothing, "nothing to restore"},
	{quarantine.Damaged, "lost by the disk"},
}

// formatOutcome says what became of the record's siblings.
func (s Resolution) formatOutcome() string {
	if s.Error != "" {
		return "failed"
	}
	var parts []string
	for _, r := range outcomeLabels {
		count := 0
		for _, v := range s.Siblings {
			if v.Became == string(r.became) {
				count++
			}
		}
		switch {
		case count > 0 && len(s.Siblings) == 1:
			parts = append(parts, r.word)
		case count > 0:
			parts = append(parts, fmt.Sprintf("%d %s", count, r.word))
		}
	}
	if !s.Removed {
		parts = append(parts, "stays")
	}
	return strings.Join(parts, ", ")
}

type quarantineDiscardCmd struct {
	ClusterFlags
	OutputFlags
	recordSelection

	Yes bool `help:"Do not ask."`
}

// Help is the detail below the flags.
func (*quarantineDiscardCmd) Help() string {
	return `It lists what it is about to remove, and asks. What is removed is gone: nobody
else may have it.

Examples:
  starling quarantine discard --key carts/ann
  starling quarantine discard --all --yes`
}

// Run removes what was chosen, once somebody has said so.
func (c *quarantineDiscardCmd) Run(ctx context.Context, env *Env) error {
	if !c.Yes && !env.IsTerminal {
		return Usagef("there is no terminal to ask on: add --yes if you know what is in quarantine")
	}
	states, count, failed := c.fetchSelected(ctx, c.ClusterFlags)
	if states == nil || c.Key != nil && count == 0 {
		return failed
	}
	if err := c.confirmDiscard(env, states, count); err != nil {
		return err
	}
	all, err := resolveRecords(ctx, env, "discard", states, count)
	if err != nil {
		failed = err
	}
	if err := c.Print(env.Stdout, all, func(p *Page) { p.Linef("%s discarded", countRemoved(all)) }); err != nil {
		return err
	}
	return failed
}

// confirmDiscard lists what is about to be discarded, and fails unless somebody agrees.
func (c *quarantineDiscardCmd) confirmDiscard(env *Env, states []QuarantineState, count int) error {
	list := env.Stdout
	if c.IsJSON() {
		list = env.Stderr
	}
	if !c.IsJSON() || !c.Yes {
		if err := PrintPage(list, func(p *Page) { printQuarantine(p, states) }); err != nil {
			return err
		}
	}
	if count > 0 && !c.Yes && !Confirm(env, fmt.Sprintf("Discard %s for good?", english.Plural(count, "record", ""))) {
		return errors.New("nothing was discarded")
	}
	return nil
}

// countRemoved counts the records that are in quarantine no more.
func countRemoved(all []Resolution) string {
	count := 0
	for _, s := range all {
		if s.Removed {
			count++
		}
	}
	return english.Plural(count, "record", "")
}

// Confirm asks a person and reports whether the answer was yes.
func Confirm(env *Env, question string) bool {
	Printf(env.Stderr, "%s [y/N] ", question)
	response, _ := bufio.NewReader(env.Stdin).ReadString('\n') // no answer is a no
	switch strings.ToLower(strings.TrimSpace(response)) {
	case "y", "yes":
		return true
	}
	return false
}
