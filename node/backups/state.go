package backups

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/api/schema"
)

// Entry is a durable entry in the node's metadata.
type Entry interface {
	Load() ([]byte, error)
	Update(fn func(old []byte) ([]byte, error)) error
}

// State remembers across restarts when the last backup was made, and whether a restore is in progress. It is safe
// for concurrent use.
type State struct {
	backupEntry  Entry
	restoreEntry Entry
	now          func() time.Time
	log          *zap.Logger
	restore      restoreState
}

// OpenState loads the state from its two metadata entries. The function now reads the system clock.
func OpenState(backupEntry, restoreEntry Entry, now func() time.Time, log *zap.Logger) (*State, error) {
	stored, err := restoreEntry.Load()
	if err != nil {
		return nil, fmt.Errorf("load the state of the last restore: %w", err)
	}
	s := &State{backupEntry: backupEntry, restoreEntry: restoreEntry, now: now, log: log}
	lastActive, _ := binary.Uvarint(stored) // yields 0 (no restore in progress) if nothing is stored
	s.restore.lastActive.Store(int64(lastActive))
	return s, nil
}

// RecordBackup records that a backup was completed. If the backup's time is in the future, it uses the
// current time instead, because later backups would otherwise appear older.
func (s *State) RecordBackup(made schema.BackupInfo) error {
	if now := s.now(); made.Time.After(now) {
		made.Time = now.UTC()
	}
	if made.Point != nil {
		made.Point = &made.Time
	}
	return s.backupEntry.Update(func(old []byte) ([]byte, error) {
		last, err := decodeLastBackup(old)
		if err != nil {
			return nil, err
		}
		if last != nil && !made.Time.After(last.Time) {
			return old, nil
		}
		if last != nil {
			made.Previous, made.Point = &last.Time, cmp.Or(made.Point, last.Point) // a nightly backup must not hide a stopped follower
		}
		return json.Marshal(made)
	})
}

// LastBackup returns the most recent backup that was reported to this node, or nil if there is none.
func (s *State) LastBackup() (*schema.BackupInfo, error) {
	stored, err := s.backupEntry.Load()
	if err != nil {
		return nil, err
	}
	return decodeLastBackup(stored)
}

func decodeLastBackup(stored []byte) (*schema.BackupInfo, error) {
	if len(stored) == 0 {
		return nil, nil //nolint:nilnil // no backup has been reported
	}
	made := new(schema.BackupInfo)
	if err := json.Unmarshal(stored, made); err != nil {
		return nil, fmt.Errorf("decode the stored time of the last backup: %w", err)
	}
	return made, nil
}

// restoreState tracks whether a backup is being restored. It holds the time of the restore's last activity in
// Unix milliseconds, or 0 if there is no restore. The time is also saved to disk, to survive a restart.
type restoreState struct{ lastActive atomic.Int64 }

const (
	// restoreTimeout is how long after its last activity a restore still counts as in progress. An
	// interrupted restore can be resumed within that time.
	restoreTimeout      = 24 * time.Hour
	restoreSaveInterval = time.Minute // minimum time between two saves of restoreState to disk
)

// inProgress reports whether a backup is being restored. It uses the absolute time difference, because the
// clock may have jumped backward.
func (r *restoreState) inProgress(now time.Time) bool {
	lastActive := r.lastActive.Load()
	return lastActive != 0 && now.Sub(time.UnixMilli(lastActive)).Abs() < restoreTimeout
}

// IsRestoring reports whether a restore has suspended tombstone garbage collection.
func (s *State) IsRestoring() bool { return s.restore.inProgress(s.now()) }

// ReportRestore records that a restore is active, or that it is over. Tombstone garbage collection is suspended
// while a restore is active.
func (s *State) ReportRestore(over bool) error {
	now, wasRestoring := s.now(), s.restore.inProgress(s.now())
	lastActive := now.UnixMilli()
	if over {
		lastActive = 0
	}
	if over && !wasRestoring || !over && wasRestoring && now.Sub(time.UnixMilli(s.restore.lastActive.Load())).Abs() < restoreSaveInterval {
		return nil
	}
	s.restore.lastActive.Store(lastActive)
	switch {
	case over:
		s.log.Info("the restore has finished: garbage collection of tombstones and expired values resumes")
	case !wasRestoring:
		s.log.Info("a backup is being restored: garbage collection of tombstones and expired values is suspended",
			zap.Duration("at_most", restoreTimeout))
	}
	return s.restoreEntry.Update(func(old []byte) ([]byte, error) {
		_, sources := splitRestoreEntry(old)
		return append(binary.AppendUvarint(nil, uint64(lastActive)), sources...), nil
	})
}

// splitRestoreEntry separates the time of the last activity from the JSON list of restored backups that follows it.
// Release 0.5 reads only the time.
func splitRestoreEntry(stored []byte) (lastActive uint64, sources []byte) {
	lastActive, n := binary.Uvarint(stored)
	return lastActive, stored[max(n, 0):]
}

func decodeRestored(stored []byte) (list []schema.RestoredBackup, err error) {
	if _, sources := splitRestoreEntry(stored); len(sources) > 0 {
		err = json.Unmarshal(sources, &list)
	}
	return list, err
}

// maxRestored is the number of restores that a node remembers.
const maxRestored = 64

// ListRestored returns the backups that were recently restored into the cluster.
func (s *State) ListRestored() ([]schema.RestoredBackup, error) {
	stored, err := s.restoreEntry.Load()
	if err != nil {
		return nil, err
	}
	return decodeRestored(stored)
}

// RecordRestored remembers that a backup is being restored. If the list is full, it first forgets restores of single keys
// and prefixes.
func (s *State) RecordRestored(source schema.RestoredBackup) error {
	return s.restoreEntry.Update(func(old []byte) ([]byte, error) {
		list, err := decodeRestored(old)
		if err != nil || slices.Contains(list, source) {
			return old, err
		}
		if len(list) >= maxRestored {
			i := max(0, slices.IndexFunc(list, func(r schema.RestoredBackup) bool { return r.Prefix != "" || r.Key != "" }))
			list = slices.Delete(list, i, i+1)
		}
		lastActive, _ := splitRestoreEntry(old)
		sources, err := json.Marshal(append(list, source))
		return append(binary.AppendUvarint(nil, lastActive), sources...), err
	})
}
