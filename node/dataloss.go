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
// Catching up cannot show that: empty replicas merge from one another and are then in sync. So
// each node also records in which partitions its copy is intact, which means that it descends from
// the cluster's original data:
//
//   - A founding member starts with intact copies, and so does a member that is in sync when it
//     first runs a release that keeps this record.
//   - A node whose disk is emptied or rolled back has none, and neither has a new node.
//   - A copy becomes intact when it has been merged from an intact one.
//
// A partition is lost when none of its replicas, by the default n, has an intact copy. Nothing but
// an operator's acknowledgement makes such a partition intact again, so the finding outlives
// restarts and further replacements. The record only informs operators: requests never depend on it.

// copyRecordVersion is the version of the copyRecord that is stored as JSON under MetadataCopies.
const copyRecordVersion = 1

// copyRecord is what a node knows about the origin of its copies.
type copyRecord struct {
	Version int `json:"version"` // 0 until the node knows a layout
	// Falls is how often the node had found its own disk to lack data when Intact was last checked.
	Falls     uint64              `json:"falls"`
	Intact    schema.PartitionSet `json:"intact"`
	Lost      schema.PartitionSet `json:"lost"`
	LostSince time.Time           `json:"lost_since,omitzero"`
}

// copyState is what another node's report says about its copy of one partition.
type copyState uint8

const (
	copyUnknown copyState = iota
	copyIntact
	copyNotIntact
)

// classifyCopy interprets a node's report, which is nil if the node did not respond. Nodes of
// release 0.3 keep no record. Their copy counts as intact if they are an established replica
// and in sync, and otherwise as unknown, so that they never cause a false alarm.
func classifyCopy(report *schema.RepairState, partition int, established bool) copyState {
	switch {
	case report == nil || !report.Standing.Registered:
		return copyUnknown
	case report.Copies != nil && report.Copies.Intact.Has(partition):
		return copyIntact
	case report.Copies != nil:
		return copyNotIntact
	}
	if _, behind := slices.BinarySearch(report.Standing.FallenIn, partition); behind || !established {
		return copyUnknown
	}
	return copyIntact
}

const (
	// lossCheckInterval is how often a node with copies that are not intact asks the other replicas.
	lossCheckInterval = time.Second
	// reportLifetime is how long the report of a merge's source is reused for further merges.
	reportLifetime = time.Second
)

// lossDetector maintains the node's copyRecord. It is safe for concurrent use.
type lossDetector struct {
	node *Node

	mu      sync.Mutex
	record  copyRecord
	view    uint64 // the digest of the view that record.Intact was last trimmed to
	unsaved bool   // record differs from the disk
	stored  bool   // some record is on the disk

	reportsMu sync.Mutex // held while a source is asked, so that concurrent merges share one request
	reports   map[kv.NodeID]sourceReport
}

// sourceReport is the state that the source of a merge reported, or nil if it did not respond.
type sourceReport struct {
	state *schema.RepairState
	at    time.Time
}

// openLossDetector loads the stored record.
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

// updateRecord brings the record up to date with the node's disk and layouts, and then calls edit, which
// reports whether it changed the record. It does nothing before the node knows a layout.
func (d *lossDetector) updateRecord(edit func(r *copyRecord) (changed bool)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	n, r := d.node, &d.record
	ahead := n.PendingLayouts().Ahead()
	if ahead.Newest() == nil {
		return
	}
	falls, cause := n.Standing().LastFall()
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
		if cause == recovery.CauseSetBack {
			r.Intact = nil
		}
	}
	if d.view != ahead.Digest() { // The node drops the records of partitions that have moved away.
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

// isEstablished reports whether a node was a replica of the partition before any rebalancing that
// is under way.
func (d *lossDetector) isEstablished(id kv.NodeID, partition int) bool {
	return slices.ContainsFunc(d.node.Views().Current().Roots(), func(l *ring.Layout) bool {
		return slices.Contains(l.Owners(ring.Partition(partition))[:min(d.node.cfg.Defaults.N, l.Width())], id)
	})
}

// hasMergedAll reports whether the node has nothing left to merge from the partition's replicas.
func (d *lossDetector) hasMergedAll(partition int) bool {
	n := d.node
	return n.Standing().Standing(uint16(partition), n.Views().Current().Owners(ring.Partition(partition), n.cfg.Defaults.N))
}

// saveRecord stores the record if it has changed.
func (d *lossDetector) saveRecord() error {
	d.mu.Lock()
	unsaved := d.unsaved
	d.mu.Unlock()
	if !unsaved {
		return nil
	}
	// Encoding in the store's serial order keeps an older record from overwriting a newer one.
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

// reportCopies returns the record for operators and for other nodes.
func (d *lossDetector) reportCopies() *schema.CopyState {
	out := new(schema.CopyState)
	d.updateRecord(func(r *copyRecord) bool {
		out.Intact, out.Lost, out.LostSince = slices.Clone(r.Intact), r.Lost.List(), r.LostSince
		return false
	})
	return out
}

// noteMerged records that the node has merged whole partitions from a source. It runs before the
// merge counts toward catching up or rebalancing, so the source cannot have handed them over yet.
func (d *lossDetector) noteMerged(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	n := d.node
	var wanted []int
	var first bool
	d.updateRecord(func(r *copyRecord) bool {
		ahead := n.PendingLayouts().Ahead()
		for _, p := range partitions {
			if !r.Intact.Has(int(p)) && !r.Lost.Has(int(p)) && ahead.Owns(n.ID(), ring.Partition(p), n.cfg.Defaults.N) {
				wanted = append(wanted, int(p))
			}
		}
		first = !d.stored
		return false
	})
	// Without a stored record, a node that restarts after catching up would take its copies for intact.
	if first {
		if err := d.saveRecord(); err != nil { //nolint:contextcheck // the store always completes a write, or fails it
			return err
		}
	}
	if len(wanted) == 0 {
		return nil
	}
	falls, _ := n.Standing().LastFall()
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

// fetchSourceReport returns a recent report of the source of a merge.
func (d *lossDetector) fetchSourceReport(ctx context.Context, source kv.NodeID) *schema.RepairState {
	d.reportsMu.Lock()
	defer d.reportsMu.Unlock()
	if last := d.reports[source]; time.Since(last.at) < reportLifetime {
		return last.state
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	state, _ := d.fetchReport(ctx, source) // Catching up must go on without it: check settles the copy later.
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

// run checks and stores the record until the node closes.
func (d *lossDetector) run() {
	for deadline.Sleep(d.node.running, lossCheckInterval) == nil {
		d.checkCopies(d.node.running)
		d.trySave()
	}
}

// trySave stores the record. After a failure the next round tries again.
func (d *lossDetector) trySave() {
	if err := d.saveRecord(); err != nil {
		d.node.log.Debug("could not store the record of intact copies", zap.Error(err))
	}
}

// checkCopies settles the node's copies that are neither intact nor lost, by asking the other replicas.
func (d *lossDetector) checkCopies(ctx context.Context) {
	n := d.node
	ahead := n.PendingLayouts().Ahead()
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
		return n.PendingLayouts().Ahead().Digest() == ahead.Digest() && d.classifyPartitions(r, ahead, unsettled, reports)
	})
}

// classifyPartitions marks each partition as lost if no replica has an intact copy, and as intact if one has
// and this node has nothing left to merge. It reports whether it changed the record.
func (d *lossDetector) classifyPartitions(r *copyRecord, ahead ring.View, partitions []int, reports map[kv.NodeID]*schema.RepairState) (changed bool) {
	n, lost := d.node, 0
	for _, p := range partitions {
		var states []copyState
		for _, id := range ahead.Owners(ring.Partition(p), n.cfg.Defaults.N) {
			if id != n.ID() {
				states = append(states, classifyCopy(reports[id], p, d.isEstablished(id, p)))
			}
		}
		switch {
		case r.Intact.Has(p): // A merge has finished meanwhile.
		case slices.Contains(states, copyIntact):
			if d.isEstablished(n.ID(), p) && d.hasMergedAll(p) {
				r.Intact = r.Intact.Add(p)
				changed = true
			}
		// A replica that is still merging may get an intact copy from a node that is handing it over.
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

// acknowledgeLoss accepts the current contents of the lost partitions as their data, durably.
func (d *lossDetector) acknowledgeLoss() error {
	d.updateRecord(func(r *copyRecord) bool {
		lost := r.Lost.List()
		for _, p := range lost {
			r.Intact = r.Intact.Add(p)
		}
		r.Lost, r.LostSince = nil, time.Time{}
		d.view = 0 // The next update trims the partitions that have moved away since they were lost.
		return len(lost) > 0
	})
	return d.saveRecord()
}
