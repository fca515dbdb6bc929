package recovery

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// Tenure orders the data directories that a node has had, one after the other.
// The first one has 0. One that took the place of another has the count of starts
// that it went on with, which is beyond all that the others knew of the earlier
// one. Whoever has heard of a later tenure has nothing to do with an earlier one.
type Tenure uint64

// PendingGeneration is the tenure of a directory that takes the place of another, until it
// has registered: it comes after all that anybody has heard of.
const PendingGeneration Tenure = math.MaxUint64

// Succeed says that the directory, which is empty, takes the place of the node's
// former one: what that held is lost, and it never counts again.
func (l *Ledger) Succeed() error {
	if err := l.storeGeneration(PendingGeneration); err != nil {
		return err
	}
	return l.Fall(CauseSetBack)
}

// Renew says that the directory was that of another node, which is gone for good: all
// that it holds goes into quarantine before this node takes part in anything.
func (l *Ledger) Renew() error { return l.recordRollback() }

// storeGeneration is called before the ledger is in use.
func (l *Ledger) storeGeneration(t Tenure) error {
	err := l.config.Facts.Update(keyGeneration, func([]byte) ([]byte, error) { return encodeGeneration(t), nil })
	if err != nil {
		return fmt.Errorf("store the tenure of the data directory: %w", err)
	}
	l.generation = t
	return nil
}

// loadGeneration fixes the tenure of a directory that came with an earlier start and has
// registered: it is the highest number of a start that others can have heard of.
func (l *Ledger) loadGeneration() (err error) {
	if l.generation, err = loadValue(l.config.Facts, keyGeneration, decodeGeneration); err != nil || l.generation != PendingGeneration {
		return err
	}
	h, err := loadValue(l.config.Facts, keyHistory, decodeHistory)
	if err != nil || h.Sure == (Position{}) {
		return err
	}
	return l.storeGeneration(Tenure(h.Tip().Start.Number))
}

// Tenure returns that of the node's data directory.
func (l *Ledger) Tenure() Tenure {
	if l.generation != PendingGeneration {
		return l.generation
	}
	if h := l.currentHistory(); h.Sure != (Position{}) {
		return Tenure(h.Tip().Start.Number)
	}
	return PendingGeneration
}

// Replaced reports whether another directory has taken the place of the one with
// which a node presents itself.
func (l *Ledger) Replaced(id kv.NodeID, t Tenure) bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return t < l.generations[id]
}

// recordGeneration remembers, durably, which directory a node has now.
func (l *Ledger) recordGeneration(a Announcement) error {
	t := a.Tenure
	if t == PendingGeneration {
		t = Tenure(a.History.Tip().Start.Number)
	}
	l.mu.RLock()
	known := l.generations[a.From]
	l.mu.RUnlock()
	if t <= known {
		return nil
	}
	name := generationKey(a.From)
	err := l.config.Facts.Update(name, func(old []byte) ([]byte, error) {
		stored, err := decodeValue(name, old, decodeGeneration)
		t = max(t, stored)
		return encodeGeneration(t), err
	})
	if err != nil {
		return fmt.Errorf("remember which directory node %v has: %w", a.From, err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.generations[a.From] = max(t, l.generations[a.From])
	return nil
}

func (l *Ledger) loadGenerations() error {
	return l.config.Facts.Scan(prefixGenerations, func(name string, value []byte) error {
		id, err := kv.ParseNodeID(name[len(prefixGenerations):])
		if err != nil {
			return fmt.Errorf("fact %q: %w", name, err)
		}
		l.generations[id], err = decodeValue(name, value, decodeGeneration)
		return err
	})
}

// The encoding of a tenure: version, and 8 bytes.
func encodeGeneration(t Tenure) []byte {
	return binary.BigEndian.AppendUint64([]byte{encodingVersion}, uint64(t))
}

func decodeGeneration(b []byte) (Tenure, error) {
	r := newReader(b)
	t := Tenure(r.Uint64())
	if t == 0 {
		r.Fail(wire.ErrBadValue)
	}
	return t, r.Close()
}
