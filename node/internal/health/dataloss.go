package health

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// This file detects that every replica of a partition has lost its disk.
//
// Catching up cannot reveal that, because the empty replicas copy from one another and then count as in sync.
// So each node also keeps a list of the partitions of which it has an intact copy. A copy is intact if it has
// not lost data, or if it has been refilled from another intact copy:
//
//   - A founding member starts with intact copies. So does a member that is in sync when it is upgraded to a
//     release that keeps the list.
//   - A new node has no intact copies, and neither does a node whose disk was emptied or rolled back.
//   - A copy becomes intact when the node has merged an intact copy into it.
//
// A partition is lost when none of its replicas has an intact copy. The replicas are those for the cluster's
// default replication factor. The partition stays marked as lost, across restarts and further replacements,
// until an operator acknowledges the loss. All this only informs operators: requests never depend on it.

// copyRecordVersion is the format version of the copyRecord, which is stored as JSON.
const copyRecordVersion = 1

// copyRecord is a node's durable state for detecting data loss. Intact lists the partitions whose data this
// node has never lost, or has recovered from a node that had not lost it. Lost lists the partitions whose
// data is gone from every replica.
type copyRecord struct {
	// Version is the format version. It is 0 while the record is uninitialized: the node can fill it in only
	// after learning which partitions it stores.
	Version int `json:"version"`
	// Falls is how many times this node's disk had lost data, for example through a rollback, when the
	// partition lists below were last updated. If the node has counted another loss since, the lists may be
	// outdated.
	Falls     uint64              `json:"falls"`
	Intact    schema.PartitionSet `json:"intact"`
	Lost      schema.PartitionSet `json:"lost"`
	LostSince time.Time           `json:"lost_since,omitzero"`
}

// copyState says whether another node still has a partition's data. The node's copy is intact if it has never
// lost the data, or has recovered it from another intact copy.
type copyState uint8

const (
	copyUnknown copyState = iota
	copyIntact
	copyNotIntact
)

// classifyCopy determines from another node's report whether that node still has a partition's data. The
// report is nil if the node did not respond.
func classifyCopy(report *schema.RepairState, partition int) copyState {
	switch {
	case report == nil || report.Copies == nil || !report.Sync.Registered:
		return copyUnknown
	case report.Copies.Intact.Has(partition):
		return copyIntact
	}
	return copyNotIntact
}

const (
	// lossCheckInterval is how often a node that has lost a partition's data, or never had it, asks the other
	// replicas whether they still have it.
	lossCheckInterval = time.Second
	// reportLifetime is how long this node caches a peer's report of which partitions still have their data.
	// Copying many partitions from one peer thus needs only one such report.
	reportLifetime = time.Second
	// reportTimeout limits the wait for such a report.
	reportTimeout = time.Second
)

// LossNode is the node whose copies a [LossDetector] tracks.
type LossNode interface {
	Cluster
	Tracker() *recovery.Tracker
	Registered() bool
	// FetchRepairState returns another node's report, and FetchRepairStates those of all others. A failed report is nil.
	FetchRepairState(ctx context.Context, id kv.NodeID) (*schema.RepairState, error)
	FetchRepairStates(ctx context.Context, timeout time.Duration) []broadcast.Reply[*schema.RepairState]
}

// LossDetector detects partitions whose data was lost on all replicas. It maintains this node's copyRecord,
// and compares it with those of the other replicas. It is safe for concurrent use.
type LossDetector struct {
	node     LossNode
	journal  membership.Journal
	defaultN int
	log      *zap.Logger

	mu     sync.Mutex
	record copyRecord
	// view is a hash of the ring layouts as they were when the node last checked which partitions it owns.
	// When the hash changes, partitions may have moved to other nodes, so the node checks again.
	view    uint64
	unsaved bool // whether d.record has changes that are not on disk
	stored  bool // whether d.record has ever been saved to disk

	// reportsMu is held while another node's report is fetched, so that concurrent merges share one request.
	reportsMu sync.Mutex
	reports   map[kv.NodeID]sourceReport
}

// sourceReport caches a peer's list of the partitions whose data it still has. The field state is nil if the
// peer did not respond.
type sourceReport struct {
	state *schema.RepairState
	at    time.Time
}

// OpenLossDetector loads the detector's state from journal. The caller must pass completed partition transfers to
// [LossDetector.NoteMerged], because a transfer can restore data that this node had lost.
func OpenLossDetector(n LossNode, journal membership.Journal, defaultN int, log *zap.Logger) (*LossDetector, error) {
	d := &LossDetector{node: n, journal: journal, defaultN: defaultN, log: log, reports: make(map[kv.NodeID]sourceReport)}
	stored, err := journal.Load()
	if d.stored = len(stored) > 0; err == nil && d.stored {
		err = json.Unmarshal(stored, &d.record)
	}
	if err != nil {
		return nil, fmt.Errorf("load the record of intact copies: %w", err)
	}
	if d.record.Version > copyRecordVersion {
		return nil, fmt.Errorf("the record of intact copies has version %d, but this node supports only %d: start the release that wrote it",
			d.record.Version, copyRecordVersion)
	}
	return d, nil
}

// updateRecord lets edit change the lists of the partitions whose data this node still has, and of those lost
// on all replicas. edit reports whether it changed anything. The lists are first brought up to date with any
// disk rollback or rebalancing. updateRecord does nothing until the node knows a ring layout.
func (d *LossDetector) updateRecord(edit func(r *copyRecord) (changed bool)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	n, r := d.node, &d.record
	ahead := n.PendingLayouts().PendingView()
	if ahead.Newest() == nil {
		return
	}
	falls, cause := n.Tracker().LastDataLoss()
	switch {
	case r.Version == 0:
		*r, d.unsaved = copyRecord{Version: copyRecordVersion, Falls: falls}, true
		for p := range ahead.Partitions() {
			if d.startsIntact(p, cause) {
				r.Intact = r.Intact.Add(p)
			}
		}
	case r.Falls != falls:
		r.Falls, d.unsaved = falls, true
		if cause == recovery.CauseRollback {
			r.Intact = nil
		}
	}
	// When a partition moves to other nodes, this node deletes its copy. So remove such partitions from
	// r.Intact.
	if d.view != ahead.Digest() {
		d.view = ahead.Digest()
		for _, p := range r.Intact.List() {
			if !ahead.Owns(n.ID(), ring.Partition(p), d.defaultN) {
				r.Intact.Remove(p)
				d.unsaved = true
			}
		}
	}
	d.unsaved = edit(r) || d.unsaved
}

// startsIntact reports whether a node without a copyRecord may assume that it has a partition's data, given the
// cause of its last data loss.
func (d *LossDetector) startsIntact(partition int, cause recovery.Cause) bool {
	n := d.node
	// A partition's only replica has nobody to catch up from, so it counts as in sync even with an empty disk.
	if cause == recovery.CauseRollback && len(n.Views().Current().Owners(ring.Partition(partition), d.defaultN)) == 1 {
		return false
	}
	return d.isEstablished(n.ID(), partition) && (cause == recovery.CauseUnsynced || d.hasMergedAll(partition))
}

// isEstablished reports whether a node was already a replica of the partition before the current rebalancing,
// if any, began.
func (d *LossDetector) isEstablished(id kv.NodeID, partition int) bool {
	return slices.ContainsFunc(d.node.Views().Current().Roots(), func(l *ring.Layout) bool {
		return slices.Contains(l.Owners(ring.Partition(partition))[:min(d.defaultN, l.Width())], id)
	})
}

// hasMergedAll reports whether the node has finished catching up from all other replicas of the partition.
func (d *LossDetector) hasMergedAll(partition int) bool {
	n := d.node
	return n.Tracker().InSync(uint16(partition), n.Views().Current().Owners(ring.Partition(partition), d.defaultN))
}

// saveRecord writes the list of intact and lost partitions to disk if it has changed.
func (d *LossDetector) saveRecord() error {
	d.mu.Lock()
	unsaved := d.unsaved
	d.mu.Unlock()
	if !unsaved {
		return nil
	}
	// Metadata updates run one at a time. Encoding d.record inside the update ensures that concurrent saves
	// reach the disk in the right order.
	err := d.journal.Update(func([]byte) ([]byte, error) {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.unsaved = false
		return json.Marshal(d.record)
	})
	d.mu.Lock()
	defer d.mu.Unlock()
	d.unsaved, d.stored = d.unsaved || err != nil, d.stored || err == nil
	return err
}

// ReportCopies returns this node's copyRecord in the form that operators and other nodes read. It lists the
// partitions whose data this node still has, and those that were lost on all replicas.
func (d *LossDetector) ReportCopies() *schema.CopyState {
	out := new(schema.CopyState)
	d.updateRecord(func(r *copyRecord) bool {
		out.Intact, out.Lost, out.LostSince = slices.Clone(r.Intact), r.Lost.List(), r.LostSince
		return false
	})
	return out
}

// NoteMerged is called after this node has copied partitions from the node source. For each partition whose
// data survived on source, it records that this node now has the data too.
//
// source cannot have deleted its copies yet. It may do so only once the transfer is recorded as complete,
// which happens after NoteMerged returns.
func (d *LossDetector) NoteMerged(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	n := d.node
	var wanted []int
	var first bool
	d.updateRecord(func(r *copyRecord) bool {
		ahead := n.PendingLayouts().PendingView()
		for _, p := range partitions {
			if !r.Intact.Has(int(p)) && !r.Lost.Has(int(p)) && ahead.Owns(n.ID(), ring.Partition(p), d.defaultN) {
				wanted = append(wanted, int(p))
			}
		}
		first = !d.stored
		return false
	})
	// If d.record has never been saved, save it now, before the catch-up makes progress. A node that restarts
	// in sync and finds no saved record assumes that it has never lost data.
	if first {
		if err := d.saveRecord(); err != nil {
			return err
		}
	}
	if len(wanted) == 0 {
		return nil
	}
	falls, _ := n.Tracker().LastDataLoss()
	report := d.fetchSourceReport(ctx, source)
	d.updateRecord(func(r *copyRecord) (changed bool) {
		for _, p := range wanted {
			if r.Falls == falls && classifyCopy(report, p) == copyIntact {
				r.Intact = r.Intact.Add(p)
				changed = true
			}
		}
		return changed
	})
	return nil
}

// fetchSourceReport returns a node's recent report of which partitions it holds intact, or nil if the node
// does not respond.
func (d *LossDetector) fetchSourceReport(ctx context.Context, source kv.NodeID) *schema.RepairState {
	d.reportsMu.Lock()
	defer d.reportsMu.Unlock()
	if last := d.reports[source]; time.Since(last.at) < reportLifetime {
		return last.state
	}
	ctx, cancel := d.node.WithTimeoutFor(ctx, source, reportTimeout)
	defer cancel()
	// A failed request must not block catching up, so ignore the error. checkCopies will ask the replicas
	// again later.
	state, _ := d.node.FetchRepairState(ctx, source)
	d.reports[source] = sourceReport{state, time.Now()}
	return state
}

// Run periodically checks for partitions that were lost on all replicas, and saves the result, until ctx is done.
func (d *LossDetector) Run(ctx context.Context) {
	for deadline.Sleep(ctx, lossCheckInterval) == nil {
		d.checkCopies(ctx)
		d.TrySave()
	}
}

// TrySave saves the list of intact and lost partitions. It only logs a failure, because the next periodic
// check saves again.
func (d *LossDetector) TrySave() {
	if err := d.saveRecord(); err != nil {
		d.log.Debug("could not store the record of intact copies", zap.Error(err))
	}
}

// checkCopies looks for partitions whose data was lost on all replicas. It examines each partition that this
// node stores and has not yet marked as intact or lost. It asks the other replicas whether they still have
// the data, and marks the partition accordingly.
func (d *LossDetector) checkCopies(ctx context.Context) {
	n := d.node
	ahead := n.PendingLayouts().PendingView()
	var unsettled []int
	d.updateRecord(func(r *copyRecord) bool {
		for p := range ahead.Partitions() {
			if !r.Intact.Has(p) && !r.Lost.Has(p) && ahead.Owns(n.ID(), ring.Partition(p), d.defaultN) {
				unsettled = append(unsettled, p)
			}
		}
		return false
	})
	if len(unsettled) == 0 || !n.Registered() {
		return
	}
	reports := make(map[kv.NodeID]*schema.RepairState)
	for _, a := range n.FetchRepairStates(ctx, reportTimeout) {
		reports[a.From.ID] = a.Value
	}
	d.updateRecord(func(r *copyRecord) bool {
		return n.PendingLayouts().PendingView().Digest() == ahead.Digest() && d.classifyPartitions(r, ahead, unsettled, reports)
	})
}

// classifyPartitions updates r from the other replicas' reports, and reports whether it changed anything. If
// no replica still has a partition's data, it marks the partition as lost. If some replica has the data and
// this node has finished catching up, it marks the partition as intact.
func (d *LossDetector) classifyPartitions(
	r *copyRecord, ahead ring.View, partitions []int, reports map[kv.NodeID]*schema.RepairState,
) (changed bool) {
	n, lost := d.node, 0
	for _, p := range partitions {
		var states []copyState
		for _, id := range ahead.Owners(ring.Partition(p), d.defaultN) {
			if id != n.ID() {
				states = append(states, classifyCopy(reports[id], p))
			}
		}
		switch {
		case r.Intact.Has(p): // this node recovered the partition while the reports were being fetched
		case slices.Contains(states, copyIntact):
			if d.isEstablished(n.ID(), p) && d.hasMergedAll(p) {
				r.Intact = r.Intact.Add(p)
				changed = true
			}
		// Report no loss during a rebalancing, because a new replica may still get an intact copy from a
		// former one.
		case !slices.Contains(states, copyUnknown) && len(ahead.Active()) == 1:
			r.Lost = r.Lost.Add(p)
			lost++
		}
	}
	if lost > 0 {
		if r.LostSince.IsZero() {
			r.LostSince = time.Now().UTC()
		}
		d.log.Error("data was lost: every replica of some partitions lost its disk before another node had copied them",
			zap.Int("partitions", lost), doctor.DataLost.Field())
	}
	return changed || lost > 0
}

// AcknowledgeLoss clears the alarm about partitions that were lost on all replicas. It durably records that
// their current contents count as the cluster's complete data.
func (d *LossDetector) AcknowledgeLoss() error {
	d.updateRecord(func(r *copyRecord) bool {
		lost := r.Lost.List()
		for _, p := range lost {
			r.Intact = r.Intact.Add(p)
		}
		r.Lost, r.LostSince = nil, time.Time{}
		// Some of these partitions may have moved to other nodes. Clear the cached layout hash, so that the
		// next update checks again which partitions this node owns.
		d.view = 0
		return len(lost) > 0
	})
	return d.saveRecord()
}
