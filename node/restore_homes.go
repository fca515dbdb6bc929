package node

import (
	"context"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
)

// When homes wrote both records, a merge keeps the one with the higher epoch and discards the other. The epochs in
// a backup may come from another cluster, where they say nothing about which write was later. This file keeps a
// restore from replacing newer data for that reason.

// raiseEpochs raises this node's epochs to those of the records, and waits for the writes that its store has
// accepted. A client's write is then either visible to [mustKeep], or has a higher epoch than the backup.
func (b backups) raiseEpochs(ctx context.Context, records []api.Late) error {
	epochs := make(map[uint16]uint64)
	for i := range records {
		if epoch := records[i].Record.HomeNumber(); epoch != 0 {
			partition := b.slot(records[i].Key).Partition
			epochs[partition] = max(epochs[partition], epoch)
		}
	}
	if len(epochs) == 0 {
		return nil
	}
	return b.replica.HeedHomes(ctx, epochs)
}

// mustKeep reports whether merging a saved record could discard something that the backup has never seen: a write,
// the reply to a later request, or pending writes that may be committed.
func mustKeep(present, saved kv.Record) bool {
	if present.Home == nil && saved.Home == nil { // the merge keeps concurrent writes
		return false
	}
	return !saved.Clock.Dominates(present.Clock) || present.LastAnswered().After(saved.LastAnswered()) ||
		len(present.Pending()) > 0 && kv.CompareVersions(present, saved) != 0
}

// dropOutdatedWrites removes the pending writes from a saved log record that would replace newer data when a home
// applies them.
func (b backups) dropOutdatedWrites(l *api.Late) error {
	if len(l.Record.Pending()) == 0 {
		return nil
	}
	home := *l.Record.Home
	home.Due = nil
	for _, due := range l.Record.Pending() {
		saved, err := kv.DecodeRecord(due.Record)
		if err != nil {
			return err
		}
		present, err := b.readLocal(due.Of(l.Key))
		if err != nil {
			return err
		}
		// Release 0.3 also lists a write of the log record itself, which the caller has checked.
		if due.Of(l.Key) == l.Key || !mustKeep(present, saved) {
			home.Due = append(home.Due, due)
		}
	}
	l.Record.Home = &home
	return nil
}
