package recovery

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// LedgerConfig is what a [Ledger] is opened with. All of it is required, OSBoot
// excepted.
type LedgerConfig struct {
	Self  kv.NodeID
	Facts MetadataStore
	// Start is that of this process: its count of starts is durable already.
	Start Start
	// OSBoot names this boot of the operating system. Empty: unknown, and then
	// every start is taken for one of a new boot.
	OSBoot string
	// View returns the layouts by which requests go at the moment, and Ahead those by
	// which replicas are repaired: in both, who is gone for good is no member. They are
	// safe for concurrent use and return at once.
	View, Ahead func() ring.View
	// Now is the wall clock. It is safe for concurrent use.
	Now func() time.Time
}

// Ledger is what a node knows durably of its own starts and of those of the
// others. It is safe for concurrent use.
//
// [Ledger.Registered], [Ledger.Standing] and [Ledger.Doubted] are asked for
// every read: they never wait for the disk. What changes the ledger is durable
// before it is seen, with one exception on the safe side: a fall is seen first.
type Ledger struct {
	config LedgerConfig

	registered   atomic.Bool
	confirmed    atomic.Uint64 // the number of the start that an operator confirmed
	settled      atomic.Uint64 // digest of the view ahead in which enough know of this start
	hasLostData  atomic.Bool   // ever
	suspectCount atomic.Int64  // the size of doubts
	unsynced     atomic.Bool   // the fact is stored
	wake         chan struct{}
	generation   Tenure // as stored; it changes only before the ledger is in use

	mu          sync.RWMutex // held for moments only, never over a wait
	history     History
	lastLoss    dataLoss
	catchup     map[uint16]catchup     // of the fall's epoch
	others      map[kv.NodeID]Position // how far the others were heard of
	generations map[kv.NodeID]Tenure   // which of their directories was heard of last
	suspects    map[leaf]struct{}
}

// leaf is one leaf of a partition's trees.
type leaf struct {
	partition uint16
	leaf      uint8
}

// Open reads what the facts say, stores the new start of the node, and
// lets the node fall if the operating system ended with acknowledged writes
// that were not synced. It fails if the facts cannot be read, are damaged, or
// cannot be stored.
func Open(c LedgerConfig) (*Ledger, error) {
	l := &Ledger{
		config: c, wake: make(chan struct{}, 1),
		catchup: make(map[uint16]catchup), others: make(map[kv.NodeID]Position), generations: make(map[kv.NodeID]Tenure),
		suspects: make(map[leaf]struct{}),
	}
	for _, step := range []func() error{
		l.loadDataLoss, l.loadOthers, l.loadGenerations, l.loadCatchup, l.loadGeneration, l.checkUnsynced, l.recordStart,
	} {
		if err := step(); err != nil {
			return nil, fmt.Errorf("open the ledger of standing: %w", err)
		}
	}
	return l, nil
}

func (l *Ledger) loadDataLoss() (err error) {
	l.lastLoss, err = loadValue(l.config.Facts, keyDataLoss, decodeDataLoss)
	l.hasLostData.Store(l.lastLoss.epoch > 0)
	return err
}

func (l *Ledger) loadOthers() error {
	return l.config.Facts.Scan(prefixOthers, func(name string, value []byte) error {
		id, err := kv.ParseNodeID(name[len(prefixOthers):])
		if err != nil {
			return fmt.Errorf("fact %q: %w", name, err)
		}
		l.others[id], err = decodeValue(name, value, decodePosition)
		return err
	})
}

func (l *Ledger) loadCatchup() error {
	return l.config.Facts.Scan(prefixMerged, func(name string, value []byte) error {
		p, err := partitionOf(prefixMerged, name)
		if err != nil {
			return fmt.Errorf("fact %q: %w", name, err)
		}
		c, err := decodeValue(name, value, decodeCatchup)
		if c.epoch == l.lastLoss.epoch {
			l.catchup[p] = c
		}
		return err
	})
}

func (l *Ledger) recordStart() error {
	return l.updateHistory(func(h History) (History, error) {
		if h.Tip().Start.Number >= l.config.Start.Number {
			return h, fmt.Errorf("this is start %d of the disk, whose history ends with start %d: the store and its facts are not of one disk",
				l.config.Start.Number, h.Tip().Start.Number)
		}
		return h.withStart(l.config.Start), nil
	})
}

// updateHistory changes the history. Only one goroutine at a time does.
func (l *Ledger) updateHistory(change func(History) (History, error)) error {
	var next History
	err := l.config.Facts.Update(keyHistory, func(old []byte) ([]byte, error) {
		h, err := decodeValue(keyHistory, old, decodeHistory)
		if err != nil {
			return nil, err
		}
		if next, err = change(h); err != nil {
			return nil, err
		}
		return encodeHistory(next), nil
	})
	if err != nil {
		return fmt.Errorf("store the history of the node: %w", err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.history = next
	return nil
}

// Start returns the present start of the node.
func (l *Ledger) Start() Start { return l.currentHistory().Tip().Start }

// Registered reports whether enough members know of this start, see the function
// [HasStartQuorum]. Until then the node must take no record and confirm nothing.
func (l *Ledger) Registered() bool { return l.registered.Load() }

// Settled reports whether enough members know of this start in each layout of the view
// ahead with that digest. Then an older layout may retire: should the disk be set back,
// the members of the newer one notice.
func (l *Ledger) Settled(digest uint64) bool {
	return digest != 0 && l.Registered() && l.settled.Load() == digest
}

// currentHistory returns the history of the node.
func (l *Ledger) currentHistory() History {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.history
}

// setRegistered says whether enough members know of this start. The first time after
// each start, that is durable before it is seen, so that the history does not grow.
func (l *Ledger) setRegistered(enough bool) error {
	if enough && len(l.currentHistory().Recent) > 0 {
		if err := l.updateHistory(func(h History) (History, error) { return h.withRegistration(), nil }); err != nil {
			return err
		}
	}
	l.registered.Store(enough)
	return nil
}

// addCheckpoint begins a new chapter of the present start.
func (l *Ledger) addCheckpoint() error {
	return l.updateHistory(func(h History) (History, error) { return h.withCheckpoint(), nil })
}

// ConfirmStart records an operator's statement that the disk was not rolled back, so that the node
// takes part once every member that it can reach has stored this start. The statement is not
// durable, and it does not make the history sure: if it was wrong, a member that remembers what the
// disk lost still detects the rollback when it returns.
func (l *Ledger) ConfirmStart() {
	l.confirmed.Store(l.Start().Number)
	l.Review()
}

// StartsDigest returns a digest of how often nodes are known to have started, this
// one included: the same on nodes that have heard of the same starts.
func (l *Ledger) StartsDigest(ids []kv.NodeID) uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	b := make([]byte, 0, 16*len(ids))
	for _, id := range ids {
		starts := l.startsOfLocked(id)
		if id == l.config.Self {
			starts = l.history.Tip().Start.Number
		}
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, uint64(id)), starts)
	}
	return xxhash.Sum64(b)
}

// startsOf returns how often a node is known to have started.
func (l *Ledger) startsOf(id kv.NodeID) uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.startsOfLocked(id)
}

// Announced remembers how far another node has come, durably, and answers with
// what was remembered before. It serves other nodes whatever the standing of
// this one, so that a whole cluster can start.
func (l *Ledger) Announced(a Announcement) (Known, error) {
	if a.From == l.config.Self {
		return Known{}, fmt.Errorf("node %v announces itself to itself: another process uses its id", a.From)
	}
	if l.Replaced(a.From, a.Tenure) {
		return Known{}, fmt.Errorf("node %v: %w", a.From, ErrReplaced)
	}
	var before, after Position
	var stored bool
	err := l.config.Facts.Update(positionKey(a.From), func(old []byte) (_ []byte, err error) {
		if before, err = decodeValue(positionKey(a.From), old, decodePosition); err != nil {
			return nil, err
		}
		if after, stored = CheckHistory(before, a.History); after == before {
			return old, nil
		}
		return encodePosition(after), nil
	})
	if err != nil {
		return Known{}, fmt.Errorf("remember the start of node %v: %w", a.From, err)
	}
	if stored {
		if err := l.recordGeneration(a); err != nil {
			return Known{}, err
		}
	}
	l.cachePosition(a.From, after) // last: the keeper, once awake, may store something too
	return Known{Stored: stored, Remembered: before, By: l.Start()}, nil
}

// cachePosition notes what is durably remembered of a node, and wakes the keeper if that
// one started again.
func (l *Ledger) cachePosition(id kv.NodeID, p Position) {
	l.mu.Lock()
	old := l.others[id]
	if p.compare(old) > 0 {
		l.others[id] = p
	}
	l.mu.Unlock()
	if p.Start.Number > old.Start.Number {
		l.Review()
	}
}

// Review wakes the keeper: a node started again, or the layouts changed.
func (l *Ledger) Review() { notify.Set(l.wake) }

// startsOfLocked returns how often a node is known to have started. The caller holds mu.
func (l *Ledger) startsOfLocked(id kv.NodeID) uint64 { return l.others[id].Start.Number }

// BeforeUnsynced must have returned without an error before a write is
// acknowledged that is not synced. It waits for the disk the first time after
// a start, and is cheap from then on.
func (l *Ledger) BeforeUnsynced() error {
	if l.unsynced.Load() {
		return nil
	}
	err := l.config.Facts.Update(keyUnsynced, func([]byte) ([]byte, error) {
		return append([]byte{encodingVersion}, l.config.OSBoot...), nil
	})
	if err != nil {
		return fmt.Errorf("note that unsynced writes are acknowledged: %w", err)
	}
	l.unsynced.Store(true)
	return nil
}

// CleanClose says that everything acknowledged is synced. Nothing may be
// acknowledged while it runs or later. As a fact is synced with all that was
// committed before it, nothing else is left to do then but to close the store.
func (l *Ledger) CleanClose() error {
	l.registered.Store(false)
	l.unsynced.Store(false)
	if err := l.forgetUnsynced(); err != nil {
		return fmt.Errorf("note that everything is synced: %w", err)
	}
	return nil
}

func (l *Ledger) forgetUnsynced() error {
	return l.config.Facts.Update(keyUnsynced, func([]byte) ([]byte, error) { return nil, nil })
}

// checkUnsynced lets the node fall if it acknowledged unsynced writes after an
// earlier start, and the operating system has been booted since. What the disk
// still has is good, so nothing is put into quarantine.
func (l *Ledger) checkUnsynced() error {
	b, err := l.config.Facts.Get(keyUnsynced)
	switch {
	case err != nil || b == nil:
		return err
	case b[0] != encodingVersion:
		return fmt.Errorf("the fact %q has version %d, this node knows %d: start the version that wrote it", keyUnsynced, b[0], encodingVersion)
	case l.config.OSBoot != "" && string(b[1:]) == l.config.OSBoot:
		l.unsynced.Store(true) // they may be unsynced still
		return nil
	}
	// First the fall: a crash in between must not lose it.
	return errors.Join(l.Fall(CauseUnsynced), l.forgetUnsynced())
}

// SameBoot reports whether the node last started in this boot of the operating system,
// which it notes for the next start. Then no power cut came between: all that was
// written is there, synced or not, unless the disk was damaged.
func (l *Ledger) SameBoot() (bool, error) {
	if l.config.OSBoot == "" {
		return false, nil
	}
	boot := append([]byte{encodingVersion}, l.config.OSBoot...)
	last, err := l.config.Facts.Get(keyBoot)
	if err != nil || bytes.Equal(last, boot) {
		return err == nil, err
	}
	if err := l.config.Facts.Update(keyBoot, func([]byte) ([]byte, error) { return boot, nil }); err != nil {
		return false, fmt.Errorf("note the boot of the operating system: %w", err)
	}
	return false, nil
}
