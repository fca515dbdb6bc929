package recovery

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// Generation orders the successive data directories of one node. The first directory has generation 0. A
// replacement uses the start number that it continues with, which is higher than any start that other members
// know from the previous directory. A member that has seen a generation rejects all lower ones.
type Tenure uint64

// PendingGeneration is the generation of a replacement directory until it has registered. It is higher than
// any other generation.
const PendingGeneration Tenure = math.MaxUint64

// ReplaceDirectory records that this empty data directory replaces the node's previous one. The data of the
// previous directory counts as lost, and members will reject that directory permanently.
func (l *Ledger) Succeed() error {
	if err := l.storeGeneration(PendingGeneration); err != nil {
		return err
	}
	return l.Fall(CauseSetBack)
}

// AdoptDirectory records that this data directory belonged to another node, which was permanently removed.
// All of its records are moved to quarantine before this node takes part in the cluster.
func (l *Ledger) Renew() error { return l.recordRollback() }

// storeGeneration durably sets the directory's generation. It may be called only before the Tracker is
// shared.
func (l *Ledger) storeGeneration(t Tenure) error {
	err := l.config.Facts.Update(keyGeneration, func([]byte) ([]byte, error) { return encodeGeneration(t), nil })
	if err != nil {
		return fmt.Errorf("store the generation of the data directory: %w", err)
	}
	l.generation = t
	return nil
}

// loadGeneration loads the directory's generation. If it is still pending although an earlier start has
// registered, it is set to the latest start number that other members can know.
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

// Generation returns the generation of the node's data directory.
func (l *Ledger) Tenure() Tenure {
	if l.generation != PendingGeneration {
		return l.generation
	}
	if h := l.currentHistory(); h.Sure != (Position{}) {
		return Tenure(h.Tip().Start.Number)
	}
	return PendingGeneration
}

// IsReplaced reports whether node id is known to have a newer data directory than generation t.
func (l *Ledger) Replaced(id kv.NodeID, t Tenure) bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return t < l.generations[id]
}

// recordGeneration durably stores the generation of the announcing node's data directory, if it is higher
// than the known one.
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
		return fmt.Errorf("store the directory generation of node %v: %w", a.From, err)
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
			return fmt.Errorf("metadata entry %q: %w", name, err)
		}
		l.generations[id], err = decodeValue(name, value, decodeGeneration)
		return err
	})
}

// encodeGeneration encodes t as the version byte followed by 8 bytes.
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
