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
	// CountLosses also returns the count as of the latest wipe, rollback, damaged log or lost file.
	// Later losses affected only unsynced writes.
	CountLosses() (count, lastDiskFault uint64)
	// HasCaughtUp reports whether the node has since merged its partitions from all other replicas.
	HasCaughtUp() bool
	// ListSuspectPartitions returns the partitions with damaged records that are not repaired yet.
	ListSuspectPartitions() []uint16
	GetMeta(name string) ([]byte, error)
	PutMeta(ctx context.Context, name string, value []byte) error
}

// lossPrefix and a bucket's name form the name of the metadata entry with its lossState.
const lossPrefix = "link-loss/"

// lossState says how far the links of one bucket have dealt with this node's data losses.
type lossState struct {
	Reviewed    uint64 `json:"reviewed"`     // a result of CountLosses
	NeedsRefill bool   `json:"needs_refill"` // the peers must offer all records again
	// Repaired lists the partitions with damaged records that were repaired, but not yet reviewed.
	Repaired []uint16 `json:"repaired,omitempty"`
}

func (m *Manager) loadLossState(name string) (s lossState) {
	cached, ok := m.lossStates.Load(name)
	if !ok {
		stored, err := m.cfg.Losses.GetMeta(lossPrefix + name)
		if err != nil || (stored != nil && json.Unmarshal(stored, &s) != nil) {
			return s // an unreadable entry repeats the review of a lost disk
		}
		cached, _ = m.lossStates.LoadOrStore(name, s)
	}
	s, _ = cached.(lossState)
	return s
}

// changeLossState takes effect in memory even if the write fails. A restart then repeats the repair or the review.
func (m *Manager) changeLossState(ctx context.Context, name string, change func(*lossState)) error {
	m.lossLock <- struct{}{}
	defer func() { <-m.lossLock }()
	s := m.loadLossState(name)
	before := encodeJSON(s)
	if change(&s); slices.Equal(before, encodeJSON(s)) {
		return nil
	}
	defer m.lossStates.Store(name, s)
	return m.cfg.Losses.PutMeta(ctx, lossPrefix+name, encodeJSON(s))
}

// CheckLoss returns an error while a bucket's links cannot rely on this node, because of its own or the cluster's data loss.
func (m *Manager) CheckLoss(name string) error {
	switch { // in this order, because a review stores the pause before it clears the loss
	case m.hasLostDisk(name):
		return errors.New("the node is catching up after the loss of its disk: start all other nodes, and wait")
	case len(m.loadLossState(name).Repaired) > 0:
		return errors.New("the node has repaired damaged records, and must ask whether others had damage too: start all nodes, and wait")
	case m.isPaused(name):
		return link.ErrPaused
	}
	return nil
}

// hasLostDisk reports whether this node has yet to review a disk fault that can affect all partitions.
func (m *Manager) hasLostDisk(name string) bool {
	_, lastDiskFault := m.cfg.Losses.CountLosses()
	return lastDiskFault > 0 && lastDiskFault > m.loadLossState(name).Reviewed
}

// mayNeedRefill reports whether the peers may have records that this node has lost, and has not yet requested again.
func (m *Manager) mayNeedRefill(name string) bool {
	count, _ := m.cfg.Losses.CountLosses()
	s := m.loadLossState(name)
	return s.Reviewed < count || s.NeedsRefill
}

// dismissLosses counts this node's losses so far as reviewed.
func (m *Manager) dismissLosses(ctx context.Context, name string) error {
	count, _ := m.cfg.Losses.CountLosses()
	return m.changeLossState(ctx, name, func(s *lossState) { *s = lossState{Reviewed: count} })
}

// reviewLoss decides whether a data loss has left enough replicas. A node catches up only from nodes that have noticed their own
// losses. So if several lose their disks together, the first one to get here finds all others unreviewed.
func (m *Manager) reviewLoss(ctx context.Context, name string) error {
	count, lastDiskFault := m.cfg.Losses.CountLosses()
	s := m.loadLossState(name)
	switch {
	case s.Reviewed >= count:
		return m.requestRefill(ctx, name, s)
	case !m.cfg.Losses.HasCaughtUp():
		return nil
	case lastDiskFault <= s.Reviewed: // links acknowledge only synced records, but the peer may have writes that were unsynced here
		return m.changeLossState(ctx, name, func(s *lossState) { s.Reviewed, s.NeedsRefill = count, true })
	}
	if err := m.ReviewReplicas(ctx, name); err != nil {
		return err
	}
	return m.changeLossState(ctx, name, func(s *lossState) { s.Reviewed, s.NeedsRefill = count, s.NeedsRefill || m.isPaused(name) })
}

// NoteRepair must be called after damaged records were merged from all other replicas, and before the node trusts them again.
// Those replicas may have lost the same tombstone. If it fails, the damage must stay marked on the disk.
func (m *Manager) NoteRepair(ctx context.Context, partition uint16) (err error) {
	m.repairs.Add(1)
	for _, name := range m.cfg.Cluster.Table().Linked() { // a damaged record may have belonged to any bucket
		err = errors.Join(err, m.changeLossState(ctx, name, func(s *lossState) {
			if !slices.Contains(s.Repaired, partition) {
				s.Repaired = append(slices.Clip(s.Repaired), partition)
			}
		}))
	}
	return err
}

// reviewRepairs is like reviewLoss for damaged records.
func (m *Manager) reviewRepairs(ctx context.Context, name string) error {
	repairs, partitions := m.repairs.Load(), m.loadLossState(name).Repaired
	if len(partitions) == 0 {
		return nil
	}
	if err := m.ReviewReplicas(ctx, name); err != nil {
		return err
	}
	return m.changeLossState(ctx, name, func(s *lossState) {
		if m.repairs.Load() == repairs && slices.Equal(s.Repaired, partitions) { // a later repair needs a later review
			s.Repaired, s.NeedsRefill = nil, m.isPaused(name) || s.NeedsRefill
		}
	})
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
	return m.changeLossState(ctx, name, func(s *lossState) { s.NeedsRefill = false })
}

func isActiveLink(l bucket.Link) bool { return l.State == bucket.LinkActive }
