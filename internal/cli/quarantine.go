package cli

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

type QuarantineCmd struct {
	List    quarantineListCmd    `cmd:"" default:"withargs" help:"List what is in quarantine (the default)."`
	Restore quarantineRestoreCmd `cmd:"" help:"Write the values of records in quarantine again."`
	Discard quarantineDiscardCmd `cmd:"" help:"Remove records from quarantine for good."`
}

// Help is the detail below the flags.
func (*QuarantineCmd) Help() string {
	return `What a node held when its disk was set back, and nobody but a person can judge.

Examples:
  starling quarantine
  starling quarantine restore --all
  starling quarantine discard --key carts/ann`
}

// quarantineFilter names records in quarantine.
type quarantineFilter struct {
	Key    *KeyArg `xor:"which" placeholder:"BUCKET/KEY" help:"Only this key."`
	Bucket string  `xor:"which" placeholder:"NAME" help:"Only keys of this bucket."`
	Node   string  `placeholder:"NAME" help:"Only what this node has in quarantine."`
}

// validate refuses what the cluster does not have.
func (c *quarantineFilter) validate(cluster schema.Cluster) error {
	if err := (kv.Key{Bucket: c.Bucket, Name: "any"}).Validate(); c.Bucket != "" && err != nil {
		return Usagef("%w", err)
	}
	if n, ok := FindNode(cluster.Nodes, c.Node); c.Node != "" && (!ok || !n.Member && !n.Alive) {
		return Usagef("no member is named %s: see starling status", c.Node)
	}
	return nil
}

// matchesNode says which nodes to ask. One that is no member may keep what it held before.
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
	ClusterFlags
	OutputFlags
	quarantineFilter

	Limit int `default:"100" placeholder:"COUNT" help:"So many records of each member; 0 for all. Default: 100."`
}

// Help is the detail below the flags.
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

// Run lists what all members have in quarantine. Those that do not answer are
// passed over, and told.
func (c *quarantineListCmd) Run(ctx context.Context, env *Env) error {
	if c.Limit < 0 {
		return Usagef("--limit %d: use a number of records, 0 for all", c.Limit)
	}
	states, failed := c.fetchStates(ctx, c.ClusterFlags, c.Limit)
	if states == nil {
		return failed
	}
	if err := c.Print(env.Stdout, states, func(p *Page) { printQuarantine(p, states) }); err != nil {
		return err
	}
	return failed
}

// maxQuarantinePage is how many records are asked for at once.
const maxQuarantinePage = 500

// QuarantineState is what one member has in quarantine of what was asked for.
type QuarantineState struct {
	Node    string                     `json:"node"`
	Total   uint64                     `json:"total"` // all that it has in quarantine
	Records []schema.QuarantinedRecord `json:"records"`
	Error   string                     `json:"error,omitempty"`

	endpoint AdminEndpoint
	more     bool // there are records that were not asked for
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

// fetchStates asks all members for up to limit of the records that are chosen, 0 for
// all, and returns what those have that answer, with the first failure. Without
// a state nobody was asked.
func (c *quarantineFilter) fetchStates(ctx context.Context, r ClusterFlags, limit int) (states []QuarantineState, failed error) {
	cluster, err := r.FetchCluster(ctx)
	if err == nil {
		err = c.validate(cluster)
	}
	if err != nil {
		return nil, err
	}
	for _, o := range FindAdminEndpoints(ctx, cluster, c.matchesNode) {
		s, err := c.fetchState(ctx, o, limit)
		if err != nil {
			s.Error = err.Error()
		}
		if states = append(states, s); err != nil && failed == nil {
			failed = fmt.Errorf("the quarantine of %s: %w", s.Node, err)
		}
	}
	if slices.ContainsFunc(states, func(s QuarantineState) bool { return s.Error == "" }) {
		failed = PartialFailure(failed)
	}
	if states == nil && failed == nil {
		failed = errors.New("the cluster has no members yet, and so nothing in quarantine")
	}
	return states, failed
}

// fetchState reads pages until there are enough records or no more.
func (c *quarantineFilter) fetchState(ctx context.Context, o AdminEndpoint, limit int) (QuarantineState, error) {
	all := QuarantineState{Node: o.Name, Records: []schema.QuarantinedRecord{}, endpoint: o}
	if o.Err != nil {
		return all, o.Err
	}
	for after := ""; ; {
		size := maxQuarantinePage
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

// fetchQuarantinePage reads the page that comes after a place.
func fetchQuarantinePage(ctx context.Context, o AdminEndpoint, after string, size int) (page schema.QuarantinePage, err error) {
	q := url.Values{"limit": {strconv.Itoa(size)}}
	if after != "" {
		q.Set("after", after)
	}
	// The server takes a plus for itself.
	err = GetJSON(ctx, o.URL+"/quarantine?"+strings.ReplaceAll(q.Encode(), "+", "%20"), &page)
	return page, err
}

func printQuarantine(p *Page, states []QuarantineState) {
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
