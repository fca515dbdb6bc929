package setup

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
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

// CheckLoss returns an error while a bucket's links cannot rely on this node, because of its own or the cluster's data loss.
func (m *Manager) CheckLoss(name string) error {
	switch { // in this order, because a review stores the pause before it clears the loss
	case m.hasLostDisk(name):
		return errors.New("the node is catching up after the loss of its disk: start all other nodes, and wait")
	case m.isPaused(name):
		return errPaused
	}
	return nil
}

// hasLostDisk reports whether this node has yet to review a wipe or a rollback of its disk.
func (m *Manager) hasLostDisk(name string) bool {
	_, lastRollback := m.cfg.Losses.CountLosses()
	return lastRollback > 0 && lastRollback > m.loadLossState(name).Reviewed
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
	case !m.cfg.Losses.HasCaughtUp():
		return nil
	case lastRollback <= s.Reviewed: // links acknowledge only synced records, but the peer may have writes that were unsynced here
		return m.storeLossState(ctx, name, lossState{Reviewed: count, NeedsRefill: true})
	}
	if err := m.ReviewReplicas(ctx, name); err != nil {
		return err
	}
	return m.storeLossState(ctx, name, lossState{Reviewed: count, NeedsRefill: s.NeedsRefill || m.isPaused(name)})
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
