package migration

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// FallbackStore reads the records that this node stores for other replicas.
type FallbackStore interface {
	DrainQueue() error
	HintTargets() ([]kv.NodeID, error)
	ScanHints(target kv.NodeID, visit func(kv.Slot, kv.Record) error) error
}

var errFound = errors.New("a record was found")

// HasFallbackRecords waits for the queued writes, and reports whether s then holds records of a bucket for other replicas.
func HasFallbackRecords(s FallbackStore, name string) (bool, error) {
	if err := s.DrainQueue(); err != nil {
		return false, err
	}
	targets, err := s.HintTargets()
	for i := 0; err == nil && i < len(targets); i++ {
		err = s.ScanHints(targets[i], func(slot kv.Slot, _ kv.Record) error {
			if slot.Key.Bucket == name {
				return errFound
			}
			return nil
		})
	}
	if errors.Is(err, errFound) {
		return true, nil
	}
	return false, err
}

// CheckMembers exchanges the bucket table with all members. It returns an error, with the remedy, if one of them does not
// respond or holds records of the bucket as a fallback node. It is safe for concurrent use.
func (m *Migrator) CheckMembers(ctx context.Context, name string) error {
	members := slices.DeleteFunc(slices.Clone(m.cfg.Node.PendingView().Members()), func(o ring.Member) bool { return m.cfg.Node.IsGone(o.ID) })
	var silent, holding []string
	for _, r := range broadcast.CallMembers(members, func(id kv.NodeID) (bool, error) { return m.checkMember(ctx, id, name) }) {
		if r.Err != nil {
			silent = append(silent, r.From.Name)
		} else if r.Value {
			holding = append(holding, r.From.Name)
		}
	}
	switch {
	case len(silent) > 0:
		return fmt.Errorf("%s did not respond: try again when all members are up, or remove the lost ones with starling cluster remove",
			english.WordSeries(silent, "and"))
	case len(holding) > 0:
		return fmt.Errorf("%s must first hand off the bucket's sloppy writes: try again when no hints are pending",
			english.WordSeries(holding, "and"))
	}
	return nil
}

func (m *Migrator) checkMember(ctx context.Context, id kv.NodeID, name string) (hasFallbackRecords bool, err error) {
	if id == m.cfg.Self {
		return HasFallbackRecords(m.cfg.Store, name)
	}
	if !m.cfg.Node.Alive(id) {
		return false, broadcast.ErrNodeDown
	}
	ctx, cancel := m.cfg.Buckets.Cluster.WithTimeoutFor(ctx, id, syncer.Timeout)
	defer cancel()
	if err := m.cfg.Buckets.SyncWith(ctx, id); err != nil {
		return false, err
	}
	return m.cfg.Node.HasFallbackRecords(ctx, id, name)
}

// FenceBucket returns nil once all members refuse writes without a home to a bucket that has got homes, and all earlier
// writes are on replicas of their keys. Homes and the migration both wait for that. It is safe for concurrent use.
//
// Reading the fallback nodes along with the replicas would not do:
//
//  1. A home reads a replica, which lacks a sloppy write.
//  2. The fallback node hands the write off to that replica, and drops its copy.
//  3. The home reads the fallback node, and then replaces the record without having seen the write.
func (m *Migrator) FenceBucket(ctx context.Context, name string) error {
	if _, isFenced := m.fenced.Load(name); isFenced {
		return nil
	}
	if e, _ := m.cfg.Buckets.Local.Durable().Get(name); !e.HasHomes { // the members would not receive the change
		return errors.New("this node is still storing the change: try again")
	}
	if err := m.CheckMembers(ctx, name); err != nil {
		return err
	}
	m.fenced.Store(name, true)
	return nil
}
