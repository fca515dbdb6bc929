package setup

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Losses is the access to this node's data losses, and to the metadata in which it notes how links have dealt with them.
type Losses interface {
	// CountLosses also returns the count as of the latest wipe or rollback. Later losses affected only unsynced writes.
	CountLosses() (count, lastRollback uint64)
	// HasCaughtUp reports whether the node has since merged its partitions from all other replicas.
	HasCaughtUp() bool
	GetMeta(name string) ([]byte, error)
	PutMeta(ctx context.Context, name string, value []byte) error
}

// lossPrefix and a bucket's name form the name of the metadata entry with its lossState.
const lossPrefix = "link-loss/"

// lossState says how far the links of one bucket have dealt with this node's data losses.
type lossState struct {
	Reviewed    uint64 `json:"reviewed"`     // a result of CountLosses
	IsPaused    bool   `json:"is_paused"`    // the review of a later loss waits for the operator
	NeedsRefill bool   `json:"needs_refill"` // the peers must offer all records again
}

func (m *Manager) loadLossState(name string) (s lossState) {
	if cached, ok := m.lossStates.Load(name); ok {
		s, _ = cached.(lossState)
	} else if stored, err := m.cfg.Losses.GetMeta(lossPrefix + name); err == nil && json.Unmarshal(stored, &s) == nil {
		m.lossStates.LoadOrStore(name, s)
	}
	return s // an unreadable entry only repeats the review
}

func (m *Manager) storeLossState(ctx context.Context, name string, s lossState) error {
	if s == m.loadLossState(name) {
		return nil
	}
	err := m.cfg.Losses.PutMeta(ctx, lossPrefix+name, encodeJSON(s))
	if err == nil {
		m.lossStates.Store(name, s)
	}
	return err
}

// CheckLoss returns an error from the loss of this node's disk until the bucket's links can rely on the node again.
func (m *Manager) CheckLoss(name string) error {
	switch count, lastRollback := m.cfg.Losses.CountLosses(); {
	case count == 0 || m.loadLossState(name).Reviewed >= count:
	case m.loadLossState(name).IsPaused:
		return errors.New("a majority of some replicas have lost their disks, so the others may hold deleted values: export the bucket " +
			"and let this cluster join again, or run starling link resync to send such values too")
	case lastRollback > m.loadLossState(name).Reviewed:
		return errors.New("the node is catching up after the loss of its disk: start all other nodes, and wait")
	}
	return nil
}

// mayNeedRefill reports whether the peers may have records that this node has lost, and has not yet requested again.
func (m *Manager) mayNeedRefill(name string) bool {
	count, _ := m.cfg.Losses.CountLosses()
	if count == 0 {
		return false
	}
	s := m.loadLossState(name)
	return s.Reviewed < count || s.NeedsRefill
}

// dismissLosses counts this node's losses so far as reviewed.
func (m *Manager) dismissLosses(ctx context.Context, name string) error {
	count, _ := m.cfg.Losses.CountLosses()
	return m.storeLossState(ctx, name, lossState{Reviewed: count})
}

// reviewLoss decides whether a data loss has left enough replicas. A node catches up only from nodes that have noticed their own
// losses. So if several lose their disks together, the first one to get here finds all others unreviewed.
func (m *Manager) reviewLoss(ctx context.Context, name string) error {
	count, lastRollback := m.cfg.Losses.CountLosses()
	if count == 0 {
		return nil
	}
	s := m.loadLossState(name)
	switch {
	case s.Reviewed >= count:
		return m.requestRefill(ctx, name, s)
	case s.IsPaused || !m.cfg.Losses.HasCaughtUp():
		return nil
	case lastRollback <= s.Reviewed: // links acknowledge only synced records, but the peer may have writes that were unsynced here
		return m.storeLossState(ctx, name, lossState{Reviewed: count, NeedsRefill: true})
	}
	lost, silent := m.findLostDisks(ctx, name)
	view, factors := m.cfg.Cluster.View(), listFactors(m.getEntry(name), m.cfg.DefaultN)
	mayLoseMost, mayLoseAll := assessLosses(view, factors, slices.Concat(lost, silent))
	if s.IsPaused, _ = assessLosses(view, factors, lost); !s.IsPaused && !mayLoseMost {
		s = lossState{Reviewed: count, NeedsRefill: s.NeedsRefill || mayLoseAll}
	}
	return m.storeLossState(ctx, name, s)
}

func (m *Manager) findLostDisks(ctx context.Context, name string) (lost, silent []kv.NodeID) {
	for _, reply := range m.cfg.Cluster.CallAll(ctx, statusTimeout, encodeJSON(nodeRequest{Bucket: name})) {
		if result, err := reply.decodeResult(); err != nil {
			silent = append(silent, reply.ID)
		} else if result.HasLostDisk {
			lost = append(lost, reply.ID)
		}
	}
	return lost, silent
}

// assessLosses reports whether some partition has lost most of its replicas but has a survivor, which may have missed a delete,
// and whether some partition has lost all. Each n that the bucket is changing between counts.
func assessLosses(view ring.View, factors []int, lost []kv.NodeID) (hasLostMost, hasLostAll bool) {
	for p := range view.Partitions() {
		for _, n := range factors {
			for _, owners := range view.OwnersByLayout(ring.Partition(p), n) {
				left := len(slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return slices.Contains(lost, id) }))
				hasLostMost, hasLostAll = hasLostMost || (left > 0 && 2*left < len(owners)), hasLostAll || left == 0
			}
		}
	}
	return hasLostMost, hasLostAll
}

// requestRefill waits until all peers are connected, so that an outage of one does not keep restarting the scans of the others.
func (m *Manager) requestRefill(ctx context.Context, name string, s lossState) error {
	isCutOff := func(l link.Status) bool { return l.Bucket == name && !l.IsConnected }
	if !s.NeedsRefill || slices.ContainsFunc(m.cfg.Cluster.LinkStatus(), isCutOff) {
		return nil
	}
	for _, l := range m.getEntry(name).Links() {
		if !isActiveLink(l) {
			continue
		}
		if _, err := m.sendNotice(ctx, name, l, notice{Resync: true}, noticeTimeout); err != nil {
			return err
		}
	}
	return m.storeLossState(ctx, name, lossState{Reviewed: s.Reviewed})
}

func isActiveLink(l bucket.Link) bool { return l.State == bucket.LinkActive }
