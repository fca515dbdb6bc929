package admincmd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// QuarantineCmd implements starling quarantine.
type QuarantineCmd struct {
	List    quarantineListCmd    `cmd:"" default:"withargs" help:"List what is in quarantine (the default)."`
	Restore quarantineRestoreCmd `cmd:"" help:"Write the values of records in quarantine again."`
	Discard quarantineDiscardCmd `cmd:"" help:"Remove records from quarantine for good."`
}

// Help returns the long description that --help prints for the command.
func (*QuarantineCmd) Help() string {
	return `What a node held when its disk was set back, and nobody but a person can judge.

Examples:
  starling quarantine
  starling quarantine restore --all
  starling quarantine discard --key carts/ann`
}

// quarantineFilter selects quarantined records by key, bucket or node.
type quarantineFilter struct {
	Key    *base.KeyArg `xor:"which" placeholder:"BUCKET/KEY" help:"Only this key."`
	Bucket string       `xor:"which" placeholder:"NAME" help:"Only keys of this bucket."`
	Node   string       `placeholder:"NAME" help:"Only what this node has in quarantine."`
}

// validate rejects an invalid bucket name, or a partition or node that the cluster does not have.
func (c *quarantineFilter) validate(cluster schema.Cluster) error {
	if err := (kv.Key{Bucket: c.Bucket, Name: "any"}).Validate(); c.Bucket != "" && err != nil {
		return base.Usagef("%w", err)
	}
	if n, ok := base.FindNode(cluster.Nodes, c.Node); c.Node != "" && (!ok || !n.Member && !n.Alive) {
		return base.Usagef("no member is named %s: see starling status", c.Node)
	}
	return nil
}

// matchesNode reports whether n should be queried. A live node that is not a member counts, because it may
// still have quarantined records.
func (c *quarantineFilter) matchesNode(n schema.Node) bool {
	return (n.Member || n.Alive) && (c.Node == "" || c.Node == n.Name)
}

func (c *quarantineFilter) matchesRecord(r schema.QuarantinedRecord) bool {
	if c.Key != nil {
		name, err := url.PathUnescape(r.Key)
		return err == nil && r.Bucket == c.Key.Bucket && name == c.Key.Name
	}
	return c.Bucket == "" || c.Bucket == r.Bucket
}

func (c *quarantineFilter) filtersKeys() bool { return c.Key != nil || c.Bucket != "" }

type quarantineListCmd struct {
	base.ClusterFlags
	base.OutputFlags
	quarantineFilter

	Limit int `default:"100" placeholder:"COUNT" help:"So many records of each member; 0 for all. Default: 100."`
}

// Help returns the long description that --help prints for the command.
func (*quarantineListCmd) Help() string {
	return `WHY is "waits" while the partition is still merged from its other owners; then
what is needed comes back by itself. "maybe deleted" is a record that no other
node has, in a partition in which deletes were removed for good since: it may be
a write that was lost elsewhere, or a deleted one. "not owner" is one that this
node does not own: a person decides. /replica/BUCKET/KEY?values=true of the
node's address for operators shows what a record holds.

Of a set, a hash or a sorted set each item is a record, named by its key, its kind
and its name. Add item_kind=KIND and item=NAME to see what it holds.

Examples:
  starling quarantine
  starling quarantine --bucket carts --limit 0
  starling quarantine -o json`
}

// Run lists the quarantined records of all nodes. It reports the nodes that do not respond, and continues
// with the others.
func (c *quarantineListCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Limit < 0 {
		return base.Usagef("--limit %d: use a number of records, 0 for all", c.Limit)
	}
	states, failed := c.fetchStates(ctx, c.ClusterFlags, c.Limit)
	if states == nil {
		return failed
	}
	if err := c.Print(env.Stdout, states, func(p *base.Page) { printQuarantine(p, states) }); err != nil {
		return err
	}
	return failed
}

// MaxQuarantinePage is the most records that one request fetches.
const MaxQuarantinePage = 500

// QuarantineState is the JSON output for one node: its quarantined records that match the filter.
type QuarantineState struct {
	Node    string                     `json:"node"`
	Total   uint64                     `json:"total"` // all quarantined records on the node, matching or not
	Records []schema.QuarantinedRecord `json:"records"`
	Error   string                     `json:"error,omitempty"`

	endpoint base.AdminEndpoint
	more     bool // whether more records match than the limit allowed
}

// formatRecordName returns the name of a quarantined record for display. It omits the name of a receipt, which is a binary ID.
func formatRecordName(bucket, key, itemKind, item string) string {
	switch itemKind {
	case "":
		return bucket + "/" + key
	case kv.ItemReceipt.String():
		return bucket + "/" + key + " " + itemKind
	}
	return bucket + "/" + key + " " + itemKind + " " + item
}

// fetchStates fetches up to limit matching records from each selected node, or all of them if limit is 0. It
// returns one state per node, and the first failure. If states is nil, no node was queried.
func (c *quarantineFilter) fetchStates(ctx context.Context, r base.ClusterFlags, limit int) (states []QuarantineState, failed error) {
	cluster, err := r.FetchCluster(ctx)
	if err == nil {
		err = c.validate(cluster)
	}
	if err != nil {
		return nil, err
	}
	for _, o := range base.FindAdminEndpoints(ctx, cluster, c.matchesNode) {
		s, err := c.fetchState(ctx, o, limit)
		if err != nil {
			s.Error = err.Error()
		}
		if states = append(states, s); err != nil && failed == nil {
			failed = fmt.Errorf("the quarantine of %s: %w", s.Node, err)
		}
	}
	if slices.ContainsFunc(states, func(s QuarantineState) bool { return s.Error == "" }) {
		failed = base.PartialFailure(failed)
	}
	if states == nil && failed == nil {
		failed = errors.New("the cluster has no members yet, and so nothing in quarantine")
	}
	return states, failed
}

// fetchState reads one node's quarantine page by page, until it has limit matching records or reaches the
// end.
func (c *quarantineFilter) fetchState(ctx context.Context, o base.AdminEndpoint, limit int) (QuarantineState, error) {
	all := QuarantineState{Node: o.Name, Records: []schema.QuarantinedRecord{}, endpoint: o}
	if o.Err != nil {
		return all, o.Err
	}
	for after := ""; ; {
		size := MaxQuarantinePage
		if limit > 0 && !c.filtersKeys() {
			size = min(size, limit)
		}
		page, err := fetchQuarantinePage(ctx, o, after, size)
		if err != nil {
			return all, err
		}
		all.Total = max(all.Total, page.Total)
		for _, r := range page.Records {
			switch {
			case !c.matchesRecord(r):
			case limit > 0 && len(all.Records) == limit:
				all.more = true
				return all, nil
			default:
				all.Records = append(all.Records, r)
			}
		}
		if after = page.Next; after == "" {
			return all, nil
		}
	}
}

// fetchQuarantinePage fetches up to size records that follow the position after.
func fetchQuarantinePage(ctx context.Context, o base.AdminEndpoint, after string, size int) (page schema.QuarantinePage, err error) {
	q := url.Values{"limit": {strconv.Itoa(size)}}
	if after != "" {
		q.Set("after", after)
	}
	// The server does not decode a plus sign as a space.
	err = base.GetJSON(ctx, o.URL+"/quarantine?"+strings.ReplaceAll(q.Encode(), "+", "%20"), &page)
	return page, err
}

func printQuarantine(p *base.Page, states []QuarantineState) {
	p.AddRow("NODE", "KEY", "PARTITION", "SINCE", "SIBLINGS", "SIZE", "WHY")
	for _, s := range states {
		for _, r := range s.Records {
			name := formatRecordName(r.Bucket, r.Key, r.ItemKind, r.Item)
			p.AddRow(s.Node, name, r.Partition, formatSince(r), len(r.Siblings), formatSize(r), strings.ReplaceAll(r.Why, "_", " "))
		}
		switch {
		case s.Error != "":
			p.AddRow(s.Node, "?", "-", "-", "-", "-", "does not answer")
		case s.more:
			p.AddRow(s.Node, "and more", "-", "-", "-", "-", fmt.Sprintf("%s in all: see --limit", humanize.Comma(int64(s.Total))))
		case len(s.Records) == 0:
			p.AddRow(s.Node, "nothing", "-", "-", "-", "-", "-")
		}
	}
}

func formatSince(r schema.QuarantinedRecord) string {
	if r.Since == nil {
		return "unknown"
	}
	return r.Since.Format(time.DateTime)
}

func formatSize(r schema.QuarantinedRecord) string {
	var bytes uint64
	for _, s := range r.Siblings {
		bytes += s.Length
	}
	return humanize.IBytes(bytes)
}

// recordSelection selects the quarantined records to restore or discard. Selecting all of them requires an
// explicit --all.
type recordSelection struct {
	quarantineFilter

	All bool `xor:"which" help:"All records in quarantine."`
}

// fetchSelected returns the selected records of each node, and their total number.
func (c *recordSelection) fetchSelected(ctx context.Context, r base.ClusterFlags) (states []QuarantineState, count int, failed error) {
	if !c.All && !c.filtersKeys() {
		return nil, 0, base.Usagef("say which records: --key BUCKET/KEY, --bucket NAME or --all; starling quarantine lists them")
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

// Resolution is the JSON output for one record that was restored or discarded.
type Resolution struct {
	schema.QuarantineResult

	Error string `json:"error,omitempty"`
}

// resolveTimeout exceeds the time that a node allows itself to restore or discard one record.
const resolveTimeout = 35 * time.Second

// resolveRecords restores or discards the records one by one, and shows progress. A failure does not stop it:
// each result holds its own error, and the returned error summarizes them.
func resolveRecords(ctx context.Context, env *base.Env, what string, states []QuarantineState, count int) (all []Resolution, failed error) {
	all = make([]Resolution, 0, count)
	progress := base.NewProgress(env, what, "records", count)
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

func resolveRecord(ctx context.Context, o base.AdminEndpoint, what string, r schema.QuarantinedRecord) (Resolution, error) {
	var out Resolution
	out.Node, out.Bucket, out.Key, out.ItemKind, out.Item, out.Hash = o.Name, r.Bucket, r.Key, r.ItemKind, r.Item, r.Hash
	target := fmt.Sprintf("%s/quarantine/%s/%s/%s?hash=%s", o.URL, what, r.Bucket, r.Key, r.Hash)
	if r.ItemKind != "" {
		target += "&item_kind=" + r.ItemKind + "&item=" + r.Item
	}
	err := base.CallJSONWithin(ctx, resolveTimeout, http.MethodPost, target, &out)
	if err != nil {
		out.Error = err.Error()
		for _, s := range r.Siblings {
			out.Siblings = append(out.Siblings, schema.SiblingResult{QuarantinedSibling: s})
		}
	}
	return out, err
}

type quarantineRestoreCmd struct {
	base.ClusterFlags
	base.OutputFlags
	recordSelection
}

// Help returns the long description that --help prints for the command.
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

// Run restores the selected records and prints the outcome for each.
func (c *quarantineRestoreCmd) Run(ctx context.Context, env *base.Env) error {
	states, count, failed := c.fetchSelected(ctx, c.ClusterFlags)
	if states == nil || c.Key != nil && count == 0 {
		return failed
	}
	all, err := resolveRecords(ctx, env, "restore", states, count)
	if err != nil {
		failed = err
	}
	if err := c.Print(env.Stdout, all, func(p *base.Page) { printRestoredRecords(p, all) }); err != nil {
		return err
	}
	return failed
}

func printRestoredRecords(p *base.Page, all []Resolution) {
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

// outcomeLabels holds the label for each outcome of restoring a sibling, in display order.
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

// formatOutcome summarizes what happened to the record's siblings.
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
	base.ClusterFlags
	base.OutputFlags
	recordSelection

	Yes bool `help:"Do not ask."`
}

// Help returns the long description that --help prints for the command.
func (*quarantineDiscardCmd) Help() string {
	return `It lists what it is about to remove, and asks. What is removed is gone: nobody
else may have it.

Examples:
  starling quarantine discard --key carts/ann
  starling quarantine discard --all --yes`
}

// Run discards the selected records after the user has confirmed.
func (c *quarantineDiscardCmd) Run(ctx context.Context, env *base.Env) error {
	if !c.Yes && !env.IsTerminal {
		return base.Usagef("there is no terminal to ask on: add --yes if you know what is in quarantine")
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
	if err := c.Print(env.Stdout, all, func(p *base.Page) { p.Linef("%s discarded", countRemoved(all)) }); err != nil {
		return err
	}
	return failed
}

// confirmDiscard lists the records to be discarded, and fails unless the user confirms or gave --yes.
func (c *quarantineDiscardCmd) confirmDiscard(env *base.Env, states []QuarantineState, count int) error {
	list := env.Stdout
	if c.IsJSON() {
		list = env.Stderr
	}
	if !c.IsJSON() || !c.Yes {
		if err := base.PrintPage(list, func(p *base.Page) { printQuarantine(p, states) }); err != nil {
			return err
		}
	}
	if count > 0 && !c.Yes && !base.Confirm(env, fmt.Sprintf("Discard %s for good?", english.Plural(count, "record", ""))) {
		return errors.New("nothing was discarded")
	}
	return nil
}

// countRemoved returns the number of records that left the quarantine, as text such as "2 records".
func countRemoved(all []Resolution) string {
	count := 0
	for _, s := range all {
		if s.Removed {
			count++
		}
	}
	return english.Plural(count, "record", "")
}
