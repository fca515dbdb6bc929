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

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// QuarantineCmd implements starling quarantine.
type QuarantineCmd struct {
	List    quarantineListCmd    `cmd:"" default:"withargs" help:"List the quarantined records (the default)."`
	Restore quarantineRestoreCmd `cmd:"" help:"Write quarantined values back to the cluster."`
	Discard quarantineDiscardCmd `cmd:"" help:"Permanently delete quarantined records."`
}

// Help returns the long description that --help prints for the command.
func (*QuarantineCmd) Help() string {
	return `When a node finds that its disk was rolled back, for example to a snapshot, it quarantines
the records that it cannot safely serve or delete. An operator must restore or discard them.

Examples:
  starling quarantine
  starling quarantine restore --all
  starling quarantine discard --key carts/ann`
}

// quarantineFilter selects quarantined records by key, bucket or node.
type quarantineFilter struct {
	Key    *base.KeyArg `xor:"which" placeholder:"BUCKET/KEY" help:"Select only this key."`
	Bucket string       `xor:"which" placeholder:"NAME" help:"Select only the keys in this bucket."`
	Node   string       `placeholder:"NAME" help:"Select only the records on this node."`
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

// matchesNode reports whether the quarantine of n should be queried. This includes a live node that is not a
// member, because it may still have quarantined records.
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

	Limit int `default:"100" placeholder:"COUNT" help:"Maximum number of records per node; 0 for all."`
}

// Help returns the long description that --help prints for the command.
func (*quarantineListCmd) Help() string {
	return `The column WHY gives the reason for each record:

  waits          The node is still merging the partition from the other replicas.
                 Records that are needed will return automatically.
  maybe deleted  No other node has the record, and tombstones in its partition have
                 been garbage-collected. It is either a lost write or a deleted key.
  not owner      The node is not a replica of this key. You must decide.

To see a record's values, request /v1/replica/BUCKET/KEY?values=true from the node's admin port.
Each item of a set, hash or sorted set is a separate record. To see one, add item_kind=KIND
and item=NAME to that request.

Examples:
  starling quarantine
  starling quarantine --bucket carts --limit 0
  starling quarantine -o json`
}

// Run lists the quarantined records of all nodes. It reports the nodes that do not respond, and continues
// with the others.
func (c *quarantineListCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Limit < 0 {
		return base.Usagef("--limit %d is negative: give a number of records, or 0 for all", c.Limit)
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

// MaxQuarantinePage is the maximum number of quarantined records that one request fetches.
const MaxQuarantinePage = 500

// QuarantineState is the JSON output for one node: its quarantined records that match the filter.
type QuarantineState struct {
	Node    string                     `json:"node"`
	Total   uint64                     `json:"total"` // all quarantined records on the node, matching or not
	Records []schema.QuarantinedRecord `json:"records"`
	Error   string                     `json:"error,omitempty"`

	endpoint base.AdminEndpoint
	more     bool // whether the list was cut off at the requested number of records
}

// formatRecordName returns the name of a quarantined record for display. It omits the item name of a
// [kv.ItemReceipt] record, which deduplicates retried increments, because that name is a binary ID.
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
	nodes := base.FindAdminEndpoints(ctx, cluster, c.matchesNode)
	for i, s := range base.CallEach(nodes, func(o base.AdminEndpoint) (QuarantineState, error) { return c.fetchState(ctx, o, limit) }) {
		s.Node, s.endpoint = nodes[i].Name, nodes[i]
		s.Records = append([]schema.QuarantinedRecord{}, s.Records...) // never null in JSON
		err := nodes[i].Err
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
		failed = errors.New("the cluster has no members yet, so nothing is in quarantine")
	}
	return states, failed
}

// fetchState reads one node's quarantine page by page, until it has limit matching records or reaches the
// end.
func (c *quarantineFilter) fetchState(ctx context.Context, o base.AdminEndpoint, limit int) (QuarantineState, error) {
	var all QuarantineState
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

// fetchQuarantinePage fetches up to size quarantined records from a node. The argument after is the cursor
// from the previous page.
func fetchQuarantinePage(ctx context.Context, o base.AdminEndpoint, after string, size int) (page schema.QuarantinePage, err error) {
	q := url.Values{"limit": {strconv.Itoa(size)}}
	if after != "" {
		q.Set("after", after)
	}
	// Encode spaces as %20, because the server does not decode a plus sign as a space.
	err = base.GetJSON(ctx, o.URL+"/quarantine?"+q.Encode(), &page)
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
			p.AddRow(s.Node, "?", "-", "-", "-", "-", "does not respond")
		case s.more:
			p.AddRow(s.Node, "and more", "-", "-", "-", "-", fmt.Sprintf("%s in total: raise --limit", humanize.Comma(int64(s.Total))))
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

	All bool `xor:"which" help:"Select all quarantined records."`
}

// fetchSelected returns the selected records of each node, and their total number.
func (c *recordSelection) fetchSelected(ctx context.Context, r base.ClusterFlags) (states []QuarantineState, count int, failed error) {
	if !c.All && !c.filtersKeys() {
		return nil, 0, base.Usagef("select the records with --key BUCKET/KEY, --bucket NAME or --all; starling quarantine lists them")
	}
	states, failed = c.fetchStates(ctx, r, 0)
	for _, s := range states {
		count += len(s.Records)
	}
	if count == 0 && failed == nil && c.Key != nil {
		failed = fmt.Errorf("no record of %s/%s is in quarantine: see starling quarantine", c.Key.Bucket, c.Key.Name)
	}
	return states, count, failed
}

// Resolution is the JSON output for one record that was restored or discarded.
type Resolution struct {
	schema.QuarantineResult

	Error string `json:"error,omitempty"`
}

// resolveTimeout limits a request to restore or discard one quarantined record. It is longer than the node's
// own time limit for that.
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
		failed = fmt.Errorf("%s failed for %s of %s; the cause may be temporary, and it is safe to run the command again: %w",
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
	return `Writes each value again as a sibling of the key's current values. In a last-write-wins bucket,
it replaces an older value. Its content type, metadata and expiry are kept. The record leaves
the quarantine once a quorum of replicas has it on disk. Values that are already present, or
that a later write replaced, are skipped, so it is safe to repeat the command.

A counter or a collection item can have only one value, so it is restored only if it has none
now. Otherwise the record stays in quarantine, whether it is older or newer: set the value
that you want yourself.

A record that holds only deletes, replaced values or expired values has nothing to restore.
It stays in quarantine until you discard it.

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
		p.Linef("there are no quarantined records to restore")
		return
	}
	p.AddRow("NODE", "KEY", "SIBLINGS", "SIZE", "RESULT")
	idle, beside := 0, 0
	for _, s := range all {
		switch {
		case s.Removed || s.Error != "":
		case slices.ContainsFunc(s.Siblings, func(v schema.SiblingResult) bool { return v.Became == string(quarantine.Conflicting) }):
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
		p.Linef("%s had nothing to restore and stayed in quarantine: use starling quarantine discard to clean up",
			english.Plural(idle, "record", ""))
	}
	if beside > 0 {
		p.Linef("%s conflicted with another value and stayed in quarantine: set the value that you want, then discard",
			english.Plural(beside, "record", ""))
	}
}

// outcomeLabels holds the label for each outcome of restoring a sibling, in display order.
var outcomeLabels = []struct {
	became quarantine.SiblingResult
	word   string
}{
	{quarantine.Restored, "restored"},
	{quarantine.AlreadyPresent, "already present"},
	{quarantine.Replaced, "replaced since"},
	{quarantine.Expired, "expired"},
	{quarantine.Deletion, "tombstone"},
	{quarantine.Conflicting, "conflicts with current value"},
	{quarantine.NotRestorable, "nothing to restore"},
	{quarantine.Damaged, "damaged on disk"},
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
		parts = append(parts, "still quarantined")
	}
	return strings.Join(parts, ", ")
}

type quarantineDiscardCmd struct {
	base.ClusterFlags
	base.OutputFlags
	recordSelection

	Yes bool `help:"Do not ask for confirmation."`
}

// Help returns the long description that --help prints for the command.
func (*quarantineDiscardCmd) Help() string {
	return `Lists the selected records and asks for confirmation. Discarding cannot be undone, and these
may be the only copies.

Examples:
  starling quarantine discard --key carts/ann
  starling quarantine discard --all --yes`
}

// Run discards the selected records after the user has confirmed.
func (c *quarantineDiscardCmd) Run(ctx context.Context, env *base.Env) error {
	if !c.Yes && !env.IsTerminal {
		return base.Usagef("there is no terminal to ask for confirmation: review the quarantined records, then add --yes")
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
	if count > 0 && !c.Yes && !base.Confirm(env, fmt.Sprintf("Permanently discard %s?", english.Plural(count, "record", ""))) {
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
