package node

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

// This file detects that every replica of a partition has lost its disk.
//
// Catching up cannot reveal that, because empty replicas merge from one another and then count as in sync. So
// each node also records in which partitions its copy is intact, which means that it descends from the
// cluster's original data:
//
//   - A founding member starts with intact copies. So does a member that is in sync when it first runs a
//     release that keeps this record.
//   - A new node has no intact copies, and neither does a node whose disk was emptied or rolled back.
//   - A copy becomes intact when it has been merged from an intact copy.
//
// A partition is lost when none of its replicas, by the default n, has an intact copy. Only an operator's
// acknowledgement makes such a partition intact again, so the finding survives restarts and further
// replacements. The record only informs operators, and requests never depend on it.

// copyRecordVersion is the format version of the copyRecord, which is stored as JSON under
// [core.MetadataCopies].
const copyRecordVersion = 1

// copyRecord lists the partitions in which a node's copy descends from the cluster's original data, and those
// that were lost on all replicas.
type copyRecord struct {
	Version int `json:"version"` // format version; 0 until the node knows a layout
	// Falls is the number of data losses that the node had detected on its own disk when Intact was last
	// updated.
	Falls     uint64              `json:"falls"`
	Intact    schema.PartitionSet `json:"intact"`
	Lost      schema.PartitionSet `json:"lost"`
	LostSince time.Time           `json:"lost_since,omitzero"`
}

// copyState says whether another node's copy of one partition is intact, according to that node's report.
type copyState uint8

const (
	copyUnknown copyState = iota
	copyIntact
	copyNotIntact
)

// classifyCopy returns the state of a node's copy of a partition, given the node's report. The report is nil
// if the node did not respond.
//
// Nodes of release 0.3 do not track their copies. Such a copy counts as intact if the node is an established
// replica and in sync, and otherwise as unknown, so that it never causes a false alarm.
func classifyCopy(report *schema.RepairState, partition int, established bool) copyState {
	switch {
	case report == nil || !report.Sync.Registered:
		return copyUnknown
	case report.Copies != nil && report.Copies.Intact.Has(partition):
		return copyIntact
	case report.Copies != nil:
		return copyNotIntact
	}
	if _, behind := slices.BinarySearch(report.Sync.CatchingUpPartitions, partition); behind || !established {
		return copyUnknown
	}
	return copyIntact
}

const (
	// lossCheckInterval is how often a node asks the other replicas about partitions in which its own copy is
	// not intact.
	lossCheckInterval = time.Second
	// reportLifetime is how long a node's report about its copies is cached for further merges from that
	// node.
	reportLifetime = time.Second
)

// lossDetector maintains the node's copyRecord, and so detects partitions that were lost on all replicas. It
// is safe for concurrent use.
type lossDetector struct {
	node *Node

	mu      sync.Mutex
	record  copyRecord
	view    uint64 // digest of the view to whose partitions record.Intact was last trimmed
	unsaved bool   // whether record has changes that are not on disk
	stored  bool   // whether any version of the record is on disk

	reportsMu sync.Mutex // held during a request for a report, so that concurrent merges share it
	reports   map[kv.NodeID]sourceReport
}

// sourceReport is the cached report of a node from which partitions were merged. Its state is nil if that
// node did not respond.
type sourceReport struct {
	state *schema.RepairState
	at    time.Time
}

// openLossDetector loads the stored copyRecord, and registers the detector for completed merges.
func (n *Node) openLossDetector() error {
	d := &n.loss
	d.node, d.reports = n, make(map[kv.NodeID]sourceReport)
	n.OnMerged(d.noteMerged)
	n.onClose(func() error { d.trySave(); return nil })
	stored, err := n.Store().GetMeta(core.MetadataCopies)
	if d.stored = len(stored) > 0; err == nil && d.stored {
		err = json.Unmarshal(stored, &d.record)
	}
	if err != nil {
		return fmt.Errorf("load the record of intact copies: %w", err)
	}
	if d.record.Version > copyRecordVersion {
		return fmt.Errorf("the record of intact copies has version %d, but this node supports only %d: start the release that wrote it",
			d.record.Version, copyRecordVersion)
	}
	return nil
}

// updateRecord first adjusts the record to the node's latest data loss and to the current layouts. It then
// calls edit, which reports whether it changed the record. It does nothing before the node knows a layout.
func (d *lossDetector) updateRecord(edit func(r *copyRecord) (changed bool)) {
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
			if d.isEstablished(n.ID(), p) && (cause == recovery.CauseUnsynced || d.hasMergedAll(p)) {
				r.Intact = r.Intact.Add(p)
			}
		}
	case r.Falls != falls:
		r.Falls, d.unsaved = falls, true
		if cause == recovery.CauseRollback {
			r.Intact = nil
		}
	}
	// The node deletes the data of partitions that have moved away, so those copies stop being intact.
	if d.view != ahead.Digest() {
		d.view = ahead.Digest()
		for _, p := range r.Intact.List() {
			if !ahead.Owns(n.ID(), ring.Partition(p), n.cfg.Defaults.N) {
				r.Intact.Remove(p)
				d.unsaved = true
			}
		}
	}
	d.unsaved = edit(r) || d.unsaved
}

// isEstablished reports whether a node was already a replica of the partition before the current rebalancing,
// if any, began.
func (d *lossDetector) isEstablished(id kv.NodeID, partition int) bool {
	return slices.ContainsFunc(d.node.Views().Current().Roots(), func(l *ring.Layout) bool {
		return slices.Contains(l.Owners(ring.Partition(partition))[:min(d.node.cfg.Defaults.N, l.Width())], id)
	})
}

// hasMergedAll reports whether the node has finished catching up from all other replicas of the partition.
func (d *lossDetector) hasMergedAll(partition int) bool {
	n := d.node
	return n.Tracker().InSync(uint16(partition), n.Views().Current().Owners(ring.Partition(partition), n.cfg.Defaults.N))
}

// saveRecord writes the record to disk if it has changed.
func (d *lossDetector) saveRecord() error {
	d.mu.Lock()
	unsaved := d.unsaved
	d.mu.Unlock()
	if !unsaved {
		return nil
	}
	// Encode the record inside the store's serialized update, so that an older version cannot overwrite a
	// newer one.
	err := d.node.UpdateMetadata(core.MetadataCopies, func([]byte) ([]byte, error) {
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

// reportCopies returns the intact and the lost partitions, for operators and for other nodes.
func (d *lossDetector) reportCopies() *schema.CopyState {
	out := new(schema.CopyState)
	d.updateRecord(func(r *copyRecord) bool {
		out.Intact, out.Lost, out.LostSince = slices.Clone(r.Intact), r.Lost.List(), r.LostSince
		return false
	})
	return out
}

// noteMerged marks partitions as intact after they were merged from a source whose copies are intact. It runs
// before the merge counts toward catching up or rebalancing, so the source cannot have deleted its copies
// yet.
func (d *lossDetector) noteMerged(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	n := d.node
	var wanted []int
	var first bool
	d.updateRecord(func(r *copyRecord) bool {
		ahead := n.PendingLayouts().PendingView()
		for _, p := range partitions {
			if !r.Intact.Has(int(p)) && !r.Lost.Has(int(p)) && ahead.Owns(n.ID(), ring.Partition(p), n.cfg.Defaults.N) {
				wanted = append(wanted, int(p))
			}
		}
		first = !d.stored
		return false
	})
	// The record must be on disk before the first merge counts. Otherwise a node that restarts after catching
	// up would assume that its copies are intact.
	if first {
		if err := d.saveRecord(); err != nil { //nolint:contextcheck // the store always completes a write, or fails it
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
			if r.Falls == falls && classifyCopy(report, p, d.isEstablished(source, p)) == copyIntact {
				r.Intact = r.Intact.Add(p)
				changed = true
			}
		}
		return changed
	})
	return nil
}

// fetchSourceReport returns a recent report of a node about its copies, or nil if the node does not respond.
func (d *lossDetector) fetchSourceReport(ctx context.Context, source kv.NodeID) *schema.RepairState {
	d.reportsMu.Lock()
	defer d.reportsMu.Unlock()
	if last := d.reports[source]; time.Since(last.at) < reportLifetime {
		return last.state
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	// An error must not block catching up. checkCopies will classify the copy later.
	state, _ := d.fetchReport(ctx, source)
	d.reports[source] = sourceReport{state, time.Now()}
	return state
}

func (d *lossDetector) fetchReport(ctx context.Context, id kv.NodeID) (*schema.RepairState, error) {
	state := new(schema.RepairState)
	if err := d.node.callAdminAPI(ctx, id, http.MethodGet, "/repairs", state); err != nil {
		return nil, err
	}
	return state, nil
}

// run periodically checks the node's copies and saves the record, until the node closes.
func (d *lossDetector) run() {
	for deadline.Sleep(d.node.running, lossCheckInterval) == nil {
		d.checkCopies(d.node.running)
		d.trySave()
	}
}

// trySave saves the record and only logs a failure, because the next round tries again.
func (d *lossDetector) trySave() {
	if err := d.saveRecord(); err != nil {
		d.node.log.Debug("could not store the record of intact copies", zap.Error(err))
	}
}

// checkCopies asks the other replicas about the partitions in which this node's copy is neither intact nor
// known to be lost, and classifies them.
func (d *lossDetector) checkCopies(ctx context.Context) {
	n := d.node
	ahead := n.PendingLayouts().PendingView()
	var unsettled []int
	d.updateRecord(func(r *copyRecord) bool {
		for p := range ahead.Partitions() {
			if !r.Intact.Has(p) && !r.Lost.Has(p) && ahead.Owns(n.ID(), ring.Partition(p), n.cfg.Defaults.N) {
				unsettled = append(unsettled, p)
			}
		}
		return false
	})
	if len(unsettled) == 0 || !n.Registered() {
		return
	}
	reports := make(map[kv.NodeID]*schema.RepairState)
	for _, a := range core.CallOthers(ctx, n.Core, statusTimeout, d.fetchReport) {
		reports[a.From.ID] = a.Value
	}
	d.updateRecord(func(r *copyRecord) bool {
		return n.PendingLayouts().PendingView().Digest() == ahead.Digest() && d.classifyPartitions(r, ahead, unsettled, reports)
	})
}

// classifyPartitions marks a partition as lost if no replica has an intact copy. It marks it as intact if
// some replica has one and this node has finished catching up. It reports whether it changed the record.
func (d *lossDetector) classifyPartitions(
	r *copyRecord, ahead ring.View, partitions []int, reports map[kv.NodeID]*schema.RepairState,
) (changed bool) {
	n, lost := d.node, 0
	for _, p := range partitions {
		var states []copyState
		for _, id := range ahead.Owners(ring.Partition(p), n.cfg.Defaults.N) {
			if id != n.ID() {
				states = append(states, classifyCopy(reports[id], p, d.isEstablished(id, p)))
			}
		}
		switch {
		case r.Intact.Has(p): // a merge has made the copy intact in the meantime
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
		n.log.Error("data was lost: every replica of some partitions lost its disk before another node had copied them",
			zap.Int("partitions", lost), doctor.DataLost.Field())
	}
	return changed || lost > 0
}

// acknowledgeLoss durably marks the lost partitions as intact, which accepts their current contents as the
// cluster's data.
func (d *lossDetector) acknowledgeLoss() error {
	d.updateRecord(func(r *copyRecord) bool {
		lost := r.Lost.List()
		for _, p := range lost {
			r.Intact = r.Intact.Add(p)
		}
		r.Lost, r.LostSince = nil, time.Time{}
		// Force the next update to trim the partitions that have moved away since they were lost.
		d.view = 0
		return len(lost) > 0
	})
	return d.saveRecord()
}
