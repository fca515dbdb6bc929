package badgerengine

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/bitflip"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// checkStateName is the file that holds the [checkState]. Release 0.4 would not keep it up to date, but it deletes
	// all files with this suffix when it starts.
	checkStateName   = "CHECKED.DISCARD"
	checkStateFormat = 1
	// savedKeyBytes is the length to which the file shortens keys, by widening their ranges.
	savedKeyBytes = 4
	// saveInterval is how often the progress of checks is saved.
	saveInterval = 10 * time.Second
	// verifyDelay postpones the verification of a range after it has failed, or while it may turn out to be unnecessary.
	verifyDelay = 10 * time.Second
	// maxUnverified limits the number of unverified ranges. Beyond it, all keys count as unverified.
	maxUnverified = 1 << 14
)

// checkState records when each table was last verified, and in which key ranges entries may have vanished without a
// trace in the checksums. It survives restarts, and is safe for concurrent use. A range is unverified in these cases:
//
//   - A damaged block was rebuilt, or could not be read.
//   - A compaction's input covered the range, but its output does not. Badger ignores errors in writing a table, so this
//     gap may be a lost table. Gaps are forgotten as soon as every table that was built has appeared in the manifest.
//   - The saved state is missing or damaged. The range then has all keys.
type checkState struct {
	path   string
	saving sync.Mutex // held while the file is written, and locked before mu

	mu         sync.RWMutex
	tables     map[uint64]checkedTable
	unverified []*unverifiedRange
	unsaved    bool
	savedAt    time.Time
}

type checkedTable struct {
	level   int
	keys    engine.Range
	checked time.Time
}

type unverifiedRange struct {
	keys      engine.Range
	isGap     bool // it is a gap in the output of one of this process's compactions
	notBefore time.Time
}

func loadCheckState(dir string) *checkState {
	s := &checkState{path: filepath.Join(dir, checkStateName), tables: map[uint64]checkedTable{}}
	if saved, err := os.ReadFile(s.path); err != nil || !s.decode(saved) {
		clear(s.tables)
		s.unverified = []*unverifiedRange{{}}
	}
	return s
}

// replaceTables records the current tables. running says that this process has written the new ones, and complete that
// none of its compactions can have lost a table so far.
func (s *checkState) replaceTables(list []tableInfo, running, complete bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var written, notBefore time.Time
	if running {
		written, notBefore = time.Now(), time.Now().Add(verifyDelay)
	}
	tables := make(map[uint64]checkedTable, len(list))
	for _, t := range list {
		checked := written
		if old, known := s.tables[t.id]; known {
			checked = old.checked
		}
		tables[t.id] = checkedTable{t.level, engine.Range{From: t.keys.first, To: keys.Successor(t.keys.last)}, checked}
	}
	if complete {
		s.unverified = slices.DeleteFunc(s.unverified, func(u *unverifiedRange) bool { return u.isGap })
	} else {
		for _, gap := range findGaps(s.tables, tables) {
			s.addLocked(&unverifiedRange{keys: gap, isGap: running, notBefore: notBefore})
		}
	}
	s.tables, s.unsaved = tables, true
}

// findGaps returns the parts of the removed tables' key ranges that no output of their compaction covers.
func findGaps(before, after map[uint64]checkedTable) []engine.Range {
	var removed, added [numLevels + 2][]engine.Range
	base := numLevels // the level into which level 0 is compacted
	for id, t := range before {
		if _, kept := after[id]; !kept {
			removed[t.level] = append(removed[t.level], t.keys)
		}
		base = min(base, cmp.Or(t.level, base))
	}
	for id, t := range after {
		if _, known := before[id]; !known {
			added[t.level] = append(added[t.level], t.keys)
		}
		base = min(base, cmp.Or(t.level, base))
	}
	gaps := subtractRanges(removed[0], added[base])
	for level := 1; level <= numLevels; level++ {
		gaps = append(gaps, subtractRanges(removed[level], slices.Concat(added[level], added[level+1]))...)
	}
	return mergeRanges(gaps)
}

// mergeRanges returns the union of ranges as sorted, disjoint ranges. It reorders its argument.
func mergeRanges(ranges []engine.Range) (merged []engine.Range) {
	slices.SortFunc(ranges, func(a, b engine.Range) int { return bytes.Compare(a.From, b.From) })
	for _, r := range ranges {
		if last := len(merged) - 1; last < 0 || !merged[last].Overlaps(r) {
			merged = append(merged, r)
		} else if r.To == nil || !merged[last].Contains(r.To) {
			merged[last].To = r.To
		}
	}
	return merged
}

// subtractRanges returns the parts of ranges that lie outside covered, whose ranges must have upper bounds.
func subtractRanges(ranges, covered []engine.Range) (rest []engine.Range) {
	covered = mergeRanges(covered)
	for _, r := range mergeRanges(ranges) {
		for _, c := range covered {
			if !c.Overlaps(r) {
				continue
			}
			if bytes.Compare(r.From, c.From) < 0 {
				rest = append(rest, engine.Range{From: r.From, To: c.From})
			}
			r.From = c.To
		}
		if r.Contains(r.From) {
			rest = append(rest, r)
		}
	}
	return rest
}

func (s *checkState) addUnverified(r engine.Range) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.addLocked(&unverifiedRange{keys: r})
}

func (s *checkState) addLocked(u *unverifiedRange) {
	if s.unverified, s.unsaved = append(s.unverified, u), true; len(s.unverified) > maxUnverified {
		s.unverified = []*unverifiedRange{{}}
	}
}

// recordLoss durably marks a range as unverified. It must be called before the evidence of the loss is overwritten.
func (s *checkState) recordLoss(r engine.Range) error {
	s.addUnverified(r)
	return s.saveOrRemove()
}

// IsUnverified implements [engine.Checker].
func (e *badgerEngine) IsUnverified(key []byte) bool {
	s := e.inspector.state
	s.mu.RLock()
	defer s.mu.RUnlock()
	return e.catalog.current.Load() == nil || slices.ContainsFunc(s.unverified, func(u *unverifiedRange) bool { return u.keys.Contains(key) })
}

// VerifyNext implements [engine.Checker].
func (e *badgerEngine) VerifyNext(verify func(engine.Range) (next []byte, err error)) (found bool, err error) {
	s := e.inspector.state
	u := s.nextUnverified(time.Now())
	if u == nil {
		return false, nil
	}
	next, err := verify(u.keys)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil {
		u.notBefore = time.Now().Add(verifyDelay)
		return true, err
	}
	if i := slices.Index(s.unverified, u); i >= 0 {
		s.unverified, s.unsaved = slices.Delete(s.unverified, i, i+1), true
		if u.keys.From = next; next != nil {
			s.addLocked(u) // at the end, so that a large range does not delay the small ones
		}
	}
	return true, nil
}

func (s *checkState) nextUnverified(now time.Time) *unverifiedRange {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, u := range s.unverified {
		if !now.Before(u.notBefore) {
			return u
		}
	}
	return nil
}

// markChecked records that all checksums of a table were verified just now.
func (s *checkState) markChecked(id uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t, known := s.tables[id]; known {
		t.checked = time.Now()
		s.tables[id], s.unsaved = t, true
	}
}

// overdueTables returns the tables that have not been verified within the given interval, most overdue first.
func (s *checkState) overdueTables(every time.Duration, now time.Time) []uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	// A time in the future means that the clock has jumped backward.
	due := slices.DeleteFunc(slices.Collect(maps.Keys(s.tables)), func(id uint64) bool { return now.Sub(s.tables[id].checked).Abs() < every })
	slices.SortFunc(due, func(a, b uint64) int { return s.tables[a].checked.Compare(s.tables[b].checked) })
	return due
}

// saveOrRemove makes sure that no outdated state is on disk. A full disk still allows removing the file.
func (s *checkState) saveOrRemove() error {
	if s.saveAfter(0) == nil {
		return nil
	}
	if err := os.Remove(s.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return datadir.Sync(filepath.Dir(s.path))
}

// saveAfter writes the state if it has changed, unless the last attempt is more recent than the given interval.
func (s *checkState) saveAfter(interval time.Duration) error {
	s.saving.Lock()
	defer s.saving.Unlock()
	s.mu.Lock()
	if !s.unsaved || time.Since(s.savedAt) < interval {
		s.mu.Unlock()
		return nil
	}
	encoded := s.encode()
	s.unsaved, s.savedAt = false, time.Now()
	s.mu.Unlock()
	err := datadir.ReplaceFile(s.path, encoded)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unsaved = s.unsaved || err != nil
	return err
}

func (s *checkState) encode() []byte {
	b := binary.AppendUvarint([]byte{checkStateFormat}, uint64(len(s.tables)))
	for id, t := range s.tables {
		b = binary.AppendUvarint(binary.AppendUvarint(b, id), uint64(t.level))
		b = binary.AppendUvarint(appendRange(b, t.keys), uint64(max(0, t.checked.Unix())))
	}
	b = binary.AppendUvarint(b, uint64(len(s.unverified)))
	for _, u := range s.unverified {
		b = appendRange(b, u.keys)
	}
	return binary.BigEndian.AppendUint32(b, bitflip.Checksum(b))
}

func (s *checkState) decode(b []byte) (ok bool) {
	end := len(b) - 4
	if end < 1 || b[0] != checkStateFormat || bitflip.Checksum(b[:end]) != binary.BigEndian.Uint32(b[end:]) {
		return false
	}
	r := wire.NewReader(b[1:end])
	for n := r.Uvarint(); n > 0 && r.Err() == nil; n-- {
		id, level := r.Uvarint(), int(min(r.Uvarint(), numLevels))
		s.tables[id] = checkedTable{level, readRange(r), time.Unix(int64(r.Uvarint()), 0)}
	}
	for n := r.Uvarint(); n > 0 && r.Err() == nil; n-- {
		s.unverified = append(s.unverified, &unverifiedRange{keys: readRange(r)})
	}
	return r.Close() == nil
}

func appendRange(b []byte, r engine.Range) []byte {
	if bytes.HasPrefix(r.To, []byte{0xff}) {
		r.To = nil
	} else if len(r.To) > savedKeyBytes {
		_, r.To = keys.PrefixRange(r.To[:savedKeyBytes])
	}
	return wire.AppendBytes(wire.AppendBytes(b, r.From[:min(len(r.From), savedKeyBytes)]), r.To)
}

func readRange(r *wire.Reader) engine.Range {
	from, to := r.Bytes(savedKeyBytes), r.Bytes(savedKeyBytes)
	if len(to) == 0 {
		to = nil
	}
	return engine.Range{From: from, To: to}
}
