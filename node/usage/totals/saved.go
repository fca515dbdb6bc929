package totals

import (
	"encoding/binary"
	"math"
	"math/bits"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
)

const (
	// savedPrefix and a bucket's name form the name of a metadata entry. It is part of the disk format.
	savedPrefix = "quota-totals/"
	savedFormat = 1

	// The pause between two saves grows if they would otherwise write more than saveRate bytes per second, or take more than one
	// part in saveShare of the time.
	saveRate, saveShare = 128 << 10, 100
)

// savedTotals is the content of one bucket's metadata entry.
type savedTotals struct {
	starts uint64 // the value of Store.Starts when the entry was written
	// digest identifies the records for which the ledger is exact. It is 0 unless the entry was written at a shutdown.
	digest          uint64
	isLWW, hasItems bool // see [account]
	ledger          *ledger
}

func (s savedTotals) encode() []byte {
	l := s.ledger
	b := binary.BigEndian.AppendUint64(binary.AppendUvarint([]byte{savedFormat}, s.starts), s.digest)
	b = wire.AppendBool(wire.AppendBool(wire.AppendBool(b, s.isLWW), s.hasItems), l.isInexact)
	b = binary.AppendVarint(binary.AppendVarint(binary.AppendVarint(b, l.now), l.horizon), l.renewAt)
	appendChange := func(partition uint16, at int64, by amount) {
		b = binary.BigEndian.AppendUint16(b, partition)
		for _, n := range []int64{at - l.now, by.keys, by.bytes, by.expiring, by.expiries} {
			b = binary.AppendVarint(b, n)
		}
	}
	for partition, size := range l.partitions {
		appendChange(partition, l.now, size)
	}
	for at, changes := range l.schedule {
		for _, c := range changes {
			appendChange(c.partition, at, c.by)
		}
	}
	return b
}

func decodeSavedTotals(b []byte) (savedTotals, error) {
	r := wire.NewReader(b)
	r.Version(savedFormat)
	s := savedTotals{starts: r.Uvarint(), digest: r.Uint64(), isLWW: r.Bool(), hasItems: r.Bool(), ledger: newLedger(0)}
	l := s.ledger
	l.isInexact, l.now, l.horizon, l.renewAt = r.Bool(), r.Varint(), r.Varint(), r.Varint()
	for r.Len() > 0 && r.Err() == nil {
		l.addChange(r.Uint16(), l.now+r.Varint(), amount{r.Varint(), r.Varint(), r.Varint(), r.Varint()})
	}
	return s, r.Close()
}

// compactLedger returns l if it has at most limit scheduled changes. Otherwise it returns an inexact copy, in which each delay
// is rounded down to a power of 2, or of 4, 16 and so on. Keys expire too early in that copy, so it never overstates a size.
func compactLedger(l *ledger, limit int) *ledger {
	for width := 1; l.scheduled > limit && width <= 64; width *= 2 {
		rounded := newLedger(l.now)
		rounded.partitions, rounded.horizon, rounded.isInexact = l.partitions, l.horizon, true // no change is due, so none touches the map
		for at, changes := range l.schedule {
			delay := int64(1) << ((bits.Len64(uint64(at-l.now)) - 1) / width * width)
			for _, c := range changes {
				rounded.scheduleChange(c.partition, l.now+delay, c.by)
			}
		}
		l = rounded
	}
	return l
}

// listPartitions returns the partitions in which the store has records.
func (t *Tracker) listPartitions() (partitions []uint16) {
	for p := range math.MaxUint16 + 1 {
		if t.store.CountBelow(uint16(p), math.MaxUint8) > 0 {
			partitions = append(partitions, uint16(p))
		}
	}
	return partitions
}

// digestStore returns a hash of all records, which is never 0. It does not read the disk.
func (t *Tracker) digestStore() uint64 {
	var roots []byte
	for _, p := range t.listPartitions() {
		tree := t.store.Tree(p, 0)
		roots = binary.BigEndian.AppendUint64(roots, uint64(tree.Root()))
	}
	return xxhash.Sum64(roots) | 1
}

// Load restores the saved totals. It must be called before Run and Measure, and after the store has begun to call NoteCommit.
// A bucket whose entry is missing or unreadable is counted, so an error costs only time.
func (t *Tracker) Load() error {
	t.now = t.clock().Unix()
	t.logStart = t.now
	t.updateAccounts()
	// The log has all changes from here on. An earlier change makes the digest differ from the saved one.
	var digest uint64
	return t.store.ScanMeta(savedPrefix, func(name string, value []byte) error {
		b := (*t.accounts.Load())[strings.TrimPrefix(name, savedPrefix)]
		if b == nil {
			t.submitEntry(name, nil)
			return nil
		}
		if digest == 0 {
			digest = t.digestStore()
		}
		if saved, err := decodeSavedTotals(value); err == nil {
			t.restoreAccount(b, saved, digest)
		}
		return nil
	})
}

// restoreAccount puts saved totals into use. Only exact ones replace the bucket's count.
func (t *Tracker) restoreAccount(b *account, saved savedTotals, digest uint64) {
	l, isUnchanged := saved.ledger, saved.digest == digest
	// If a release without totals has run meanwhile, or unscheduled expiries are due, the bucket may be empty by now.
	if (!isUnchanged && saved.starts+1 != t.store.Starts()) || t.now >= l.horizon {
		return
	}
	b.complete, b.isUnsaved = l, true
	if saved.hasItems {
		b.hasItems.Store(true)
	}
	if l.isInexact = l.isInexact || !isUnchanged || saved.isLWW != b.isLWW.Load() || t.now < l.now; !l.isInexact {
		b.count = nil
		t.dropEndedCounts()
	}
}

// saveChanges saves the totals that have changed, unless it is too early.
func (t *Tracker) saveChanges() {
	begun, bytes := time.Now(), 0
	for _, b := range *t.accounts.Load() {
		switch {
		case !b.isUnsaved || b.complete == nil:
		case begun.Before(t.nextSave):
			t.wakeWorker()
			return
		default:
			bytes += t.saveAccount(b, 0)
		}
	}
	if bytes > 0 {
		t.nextSave = begun.Add(max(t.limits.savePause, time.Duration(bytes)*time.Second/saveRate, saveShare*time.Since(begun)))
	}
}

// saveAccount queues the write of a bucket's entry, and returns its length.
func (t *Tracker) saveAccount(b *account, digest uint64) int {
	l := compactLedger(b.complete, t.limits.savedChanges)
	value := savedTotals{t.store.Starts(), digest, b.isLWW.Load(), b.hasItems.Load(), l}.encode()
	t.submitEntry(savedPrefix+b.name, value)
	b.isUnsaved = false
	return len(value)
}

// submitEntry queues the write of a metadata entry, or its removal if value is nil. The write needs no sync and may fail,
// because an older entry only causes a new count.
func (t *Tracker) submitEntry(name string, value []byte) {
	_ = t.store.SubmitMeta(name, func([]byte) ([]byte, error) { return value, nil }, false, func(error) {})
}

// Close saves the totals, so that the next start needs no count. It must be called after the last write to a record, and
// before the store is closed.
func (t *Tracker) Close() {
	if len(*t.accounts.Load()) == 0 {
		return
	}
	t.turn <- struct{}{}
	defer func() { <-t.turn }()
	// The digest comes first. In the other order, it could cover a late write that the totals lack.
	digest := t.digestStore()
	if t.step() != nil {
		digest = 0
	}
	for _, b := range *t.accounts.Load() {
		if b.complete != nil {
			t.saveAccount(b, digest)
		}
	}
}
