package admincmd

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// ConcurrentRanges is the number of ranges into which the partitions are split, to be compared concurrently.
// A range of any size takes one streamed response from each node.
const ConcurrentRanges = 4

// maxExamples is the maximum number of inconsistent keys that a report lists.
const maxExamples = 20

// ReplicaReport is the result of comparing the replicas of all keys. A key counts once as divergent if two
// replicas hold different versions of its value or of any of its collection items. It counts once as missing
// if a replica lacks its value or any item.
type ReplicaReport struct {
	Keys      int                 `json:"keys"`
	Divergent int                 `json:"divergent"`
	Missing   int                 `json:"missing"`
	Leftover  int                 `json:"leftover"` // records stored on nodes that are not their replicas
	Hints     int                 `json:"hints"`    // records stored on behalf of other nodes
	Nodes     map[string]int      `json:"nodes"`    // number of records on each node
	Examples  []replicaDifference `json:"examples,omitempty"`
}

// replicaDifference describes a key, or a collection item, of which the replicas hold different versions.
type replicaDifference struct {
	Key    string            `json:"key"`
	Kind   string            `json:"item_kind,omitempty"`
	Item   string            `json:"item,omitempty"`
	Hashes map[string]string `json:"hashes"` // record hash on each replica; empty if the record is missing there
}

// itemID identifies a collection item within a key. The zero value means the key's own record.
type itemID struct{ kind, name string }

// keyCopies holds all nodes' copies of one key: its own record and the records of its items.
type keyCopies map[itemID]*recordCopies

// recordCopies describes all nodes' copies of one record.
type recordCopies struct {
	nMax   int
	hashes map[string]string // hash of the record, by node name
}

// printReplicaComparison compares the records of all members and prints the result. It reads raw dumps and
// bypasses the coordinators, so it triggers no read repair.
func (c *StatusCmd) printReplicaComparison(ctx context.Context, env *base.Env, cluster schema.Cluster) error {
	if cluster.Layout == nil {
		return errors.New("the cluster has no layout yet, so there are no replicas to compare")
	}
	members := base.FindAdminEndpoints(ctx, cluster, base.IsMember)
	for _, o := range members {
		if o.Err != nil {
			return base.PartialFailure(fmt.Errorf("compare the replicas: %s: %w: all members must be up, see starling status", o.Name, o.Err))
		}
	}
	report, err := CompareReplicas(ctx, env, cluster.Layout, members)
	if err != nil {
		return fmt.Errorf("compare the replicas: %w", err)
	}
	if err := c.Print(env.Stdout, report, func(p *base.Page) { printReplicaReport(p, report) }); err != nil {
		return err
	}
	if report.Divergent+report.Missing > 0 {
		return errors.New("the replicas differ: wait for anti-entropy, or run starling repair")
	}
	return nil
}

// CompareReplicas compares the records that the members store. It splits the partitions into
// [ConcurrentRanges] ranges, and compares the ranges concurrently.
func CompareReplicas(ctx context.Context, env *base.Env, l *schema.Layout, members []base.AdminEndpoint) (ReplicaReport, error) {
	parts := make([]ReplicaReport, ConcurrentRanges+1)
	progress := base.NewProgress(env, "compared", "partitions", len(l.Partitions))
	defer progress.Close()
	group, ctx := errgroup.WithContext(ctx)
	for i := range ConcurrentRanges {
		first, next := len(l.Partitions)*i/ConcurrentRanges, len(l.Partitions)*(i+1)/ConcurrentRanges
		group.Go(func() (err error) {
			parts[i], err = compareRange(ctx, l, members, first, next-1, func() { progress.AddOne(0) })
			return err
		})
	}
	group.Go(func() (err error) {
		parts[ConcurrentRanges], err = countHints(ctx, members, len(l.Partitions)-1)
		return err
	})
	if err := group.Wait(); err != nil {
		return ReplicaReport{}, err
	}
	total := newReplicaReport()
	for _, part := range parts {
		total.merge(part)
	}
	return total, nil
}

// compareRange compares the replicas of the partitions in [first, last]. It keeps only one partition in
// memory at a time.
func compareRange(
	ctx context.Context, l *schema.Layout, members []base.AdminEndpoint, first, last int, compared func(),
) (ReplicaReport, error) {
	total := newReplicaReport()
	if last < first {
		return total, nil
	}
	dumps, err := openDumps(ctx, members, fmt.Sprintf("partition=%d-%d", first, last))
	if err != nil {
		return total, err
	}
	defer closeDumps(dumps)
	for p := first; p <= last; p++ {
		held := partitionKeys{}
		for _, d := range dumps {
			if err := d.readPartition(p, func(h schema.RecordDigest) { held.addLine(d.member.Name, h) }); err != nil {
				return total, err
			}
		}
		total.merge(held.compareOwners(l.Partitions[p]))
		compared()
	}
	for _, d := range dumps {
		if err := d.checkExhausted(); err != nil {
			return total, err
		}
	}
	return total, nil
}

// countHints counts the records that the members store on behalf of other nodes.
func countHints(ctx context.Context, members []base.AdminEndpoint, last int) (ReplicaReport, error) {
	total := newReplicaReport()
	members = slices.Clone(members) // CallEach writes to the list, which other goroutines share
	counts := base.CallEach(members, func(m base.AdminEndpoint) (hints int, err error) {
		d, err := openDump(ctx, m, fmt.Sprintf("partition=0-%d&hints=true", last))
		if err != nil {
			return 0, err
		}
		defer d.close()
		err = d.readAll(func(schema.RecordDigest) { hints++ })
		return hints, err
	})
	for _, hints := range counts {
		total.Hints += hints
	}
	return total, base.FirstError(members)
}

// openDumps opens the same dump on all members concurrently. If one fails, it closes the others.
func openDumps(ctx context.Context, members []base.AdminEndpoint, query string) ([]*replicaDump, error) {
	members = slices.Clone(members) // CallEach writes to the list, which other goroutines share
	dumps := base.CallEach(members, func(m base.AdminEndpoint) (*replicaDump, error) { return openDump(ctx, m, query) })
	if err := base.FirstError(members); err != nil {
		closeDumps(dumps)
		return nil, err
	}
	return dumps, nil
}

func closeDumps(dumps []*replicaDump) {
	for _, d := range dumps {
		if d != nil {
			d.close()
		}
	}
}

// partitionKeys holds all nodes' copies of the keys in one partition, indexed by "bucket/key".
type partitionKeys map[string]keyCopies

func (p partitionKeys) addLine(node string, h schema.RecordDigest) {
	name := h.Bucket + "/" + h.Key
	k := p[name]
	if k == nil {
		k = keyCopies{}
		p[name] = k
	}
	item := itemID{kind: h.Kind, name: h.Item}
	r := k[item]
	if r == nil {
		r = &recordCopies{hashes: make(map[string]string)}
		k[item] = r
	}
	r.nMax = max(r.nMax, int(h.NMax))
	r.hashes[node] = h.Hash
}

// compareOwners compares the replicas of every key in the partition. The argument owners is the partition's
// preference list.
func (p partitionKeys) compareOwners(owners []string) ReplicaReport {
	total := newReplicaReport()
	for _, name := range slices.Sorted(maps.Keys(p)) {
		total.merge(p[name].compareOwners(name, owners))
	}
	return total
}

// compareOwners compares the replicas of one key and its items.
func (k keyCopies) compareOwners(name string, owners []string) ReplicaReport {
	report := newReplicaReport()
	report.Keys = 1
	for _, item := range slices.SortedFunc(maps.Keys(k), itemID.compare) {
		r := k[item]
		own := owners[:min(r.nMax, len(owners))]
		for node := range r.hashes {
			report.Nodes[node]++
			if !slices.Contains(own, node) {
				report.Leftover++
			}
		}
		divergent, missing := r.compareOwners(own)
		if divergent {
			report.Divergent = 1
		}
		if missing {
			report.Missing = 1
		}
		if (divergent || missing) && len(report.Examples) < maxExamples {
			report.Examples = append(report.Examples, replicaDifference{name, item.kind, item.name, r.hashesByOwner(own)})
		}
	}
	return report
}

func (i itemID) compare(other itemID) int {
	return cmp.Or(cmp.Compare(i.kind, other.kind), cmp.Compare(i.name, other.name))
}

func newReplicaReport() ReplicaReport { return ReplicaReport{Nodes: make(map[string]int)} }

// merge adds the counts and examples of a partial report to r.
func (r *ReplicaReport) merge(part ReplicaReport) {
	r.Keys += part.Keys
	r.Divergent += part.Divergent
	r.Missing += part.Missing
	r.Leftover += part.Leftover
	r.Hints += part.Hints
	for node, records := range part.Nodes {
		r.Nodes[node] += records
	}
	r.Examples = append(r.Examples, part.Examples[:min(len(part.Examples), maxExamples-len(r.Examples))]...)
}

// compareOwners reports whether the given replicas hold different versions of the record, and whether any of
// them lacks it.
func (r *recordCopies) compareOwners(owners []string) (divergent, missing bool) {
	var first string
	for _, o := range owners {
		hash := r.hashes[o]
		if hash == "" {
			missing = true
			continue
		}
		first = cmp.Or(first, hash)
		divergent = divergent || hash != first
	}
	return divergent, missing
}

// hashesByOwner returns each replica's hash of the record. The hash is empty if the replica lacks the record.
func (r *recordCopies) hashesByOwner(owners []string) map[string]string {
	hashes := make(map[string]string, len(owners))
	for _, o := range owners {
		hashes[o] = r.hashes[o]
	}
	return hashes
}

func printReplicaReport(p *base.Page, r ReplicaReport) {
	p.Linef("%s, %s divergent, %s missing on a replica, %s hints, %s leftovers", english.Plural(r.Keys, "key", ""),
		humanize.Comma(int64(r.Divergent)), humanize.Comma(int64(r.Missing)), humanize.Comma(int64(r.Hints)), humanize.Comma(int64(r.Leftover)))
	p.AddRow("NODE", "RECORDS")
	for _, n := range slices.SortedFunc(maps.Keys(r.Nodes), base.CompareNames) {
		p.AddRow(n, r.Nodes[n])
	}
	for _, e := range r.Examples {
		held := make([]string, 0, len(e.Hashes))
		for _, o := range slices.SortedFunc(maps.Keys(e.Hashes), base.CompareNames) {
			held = append(held, o+" "+cmp.Or(e.Hashes[o], "missing"))
		}
		name := e.Key
		if e.Kind != "" {
			name += " " + e.Kind + " " + e.Item
		}
		p.Linef("%s: %s", name, strings.Join(held, ", "))
	}
}

// replicaDump reads the record digests that a node streams from /replica, one per line, in ascending order of
// partition.
type replicaDump struct {
	member base.AdminEndpoint
	body   io.ReadCloser
	lines  *json.Decoder
	next   schema.RecordDigest // the next line, which has not been consumed yet
	err    error               // why there is no next line; io.EOF at the end of the response
}

// openDump starts reading the digests of the records that a query of /replica selects.
func openDump(ctx context.Context, m base.AdminEndpoint, query string) (*replicaDump, error) {
	body, err := base.OpenStream(ctx, m.URL+"/replica?brief=true&"+query)
	if err != nil {
		return nil, fmt.Errorf("read the records of %s: %w", m.Name, err)
	}
	d := &replicaDump{member: m, body: body, lines: json.NewDecoder(bufio.NewReader(body))}
	d.readNext()
	return d, nil
}

func (d *replicaDump) readNext() {
	d.next = schema.RecordDigest{}
	d.err = d.lines.Decode(&d.next)
}

// readPartition calls fn with each line of partition p. Partitions must be read in ascending order. A
// truncated response is an error.
func (d *replicaDump) readPartition(p int, fn func(schema.RecordDigest)) error {
	for ; d.err == nil && d.next.Partition == p; d.readNext() {
		fn(d.next)
	}
	switch {
	case errors.Is(d.err, io.EOF):
		return nil
	case d.err != nil:
		return d.wrapError(d.err)
	case d.next.Partition < p:
		return d.wrapError(fmt.Errorf("partition %d is out of order: run this command with the node's release", d.next.Partition))
	}
	return nil
}

// readAll calls fn with each remaining line.
func (d *replicaDump) readAll(fn func(schema.RecordDigest)) error {
	for ; d.err == nil; d.readNext() {
		fn(d.next)
	}
	return d.checkExhausted()
}

// checkExhausted returns an error unless all lines have been consumed.
func (d *replicaDump) checkExhausted() error {
	switch {
	case errors.Is(d.err, io.EOF):
		return nil
	case d.err != nil:
		return d.wrapError(d.err)
	}
	return d.wrapError(fmt.Errorf("the node sent records of partition %d, which was not requested", d.next.Partition))
}

func (d *replicaDump) wrapError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = fmt.Errorf("%w: the node was stopped, or its disk has damaged records: see its log", err)
	}
	return fmt.Errorf("read the records of %s: %w", d.member.Name, err)
}

func (d *replicaDump) close() { _ = d.body.Close() } // the error is irrelevant, because the body is only read
