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
func (tr *Ledger) Succeed() error {
	if err := tr.storeGeneration(PendingGeneration); err != nil {
		return err
	}
	return tr.Fall(CauseSetBack)
}

// AdoptDirectory records that this data directory belonged to another node, which was permanently removed.
// All of its records are moved to quarantine before this node takes part in the cluster.
func (tr *Ledger) Renew() error { return tr.recordRollback() }

// storeGeneration durably sets the directory's generation. It may be called only before the Tracker is
// shared.
func (tr *Ledger) storeGeneration(gen Tenure) error {
	err := tr.config.Facts.Update(keyGeneration, func([]byte) ([]byte, error) { return encodeGeneration(gen), nil })
	if err != nil {
		return fmt.Errorf("store the generation of the data directory: %w", err)
	}
	tr.generation = gen
	return nil
}

// loadGeneration loads the directory's generation. If it is still pending although an earlier start has
// registered, it is set to the latest start number that other members can know.
func (tr *Ledger) loadGeneration() (err error) {
	if tr.generation, err = loadValue(tr.config.Facts, keyGeneration, decodeGeneration); err != nil || tr.generation != PendingGeneration {
		return err
	}
	h, err := loadValue(tr.config.Facts, keyHistory, decodeHistory)
	if err != nil || h.Sure == (Position{}) {
		return err
	}
	return tr.storeGeneration(Tenure(h.Tip().Start.Number))
}

// Generation returns the generation of the node's data directory.
func (tr *Ledger) Tenure() Tenure {
	if tr.generation != PendingGeneration {
		return tr.generation
	}
	if h := tr.currentHistory(); h.Sure != (Position{}) {
		return Tenure(h.Tip().Start.Number)
	}
	return PendingGeneration
}

// IsReplaced reports whether node id is known to have a newer data directory than generation t.
func (tr *Ledger) Replaced(id kv.NodeID, gen Tenure) bool {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return gen < tr.generations[id]
}

// recordGeneration durably stores the generation of the announcing node's data directory, if it is higher
// than the known one.
func (tr *Ledger) recordGeneration(a Announcement) error {
	gen := a.Tenure
	if gen == PendingGeneration {
		gen = Tenure(a.History.Tip().Start.Number)
	}
	tr.mu.RLock()
	known := tr.generations[a.From]
	tr.mu.RUnlock()
	if gen <= known {
		return nil
	}
	name := generationKey(a.From)
	err := tr.config.Facts.Update(name, func(old []byte) ([]byte, error) {
		stored, err := decodeValue(name, old, decodeGeneration)
		gen = max(gen, stored)
		return encodeGeneration(gen), err
	})
	if err != nil {
		return fmt.Errorf("store the directory generation of node %v: %w", a.From, err)
	}
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.generations[a.From] = max(gen, tr.generations[a.From])
	return nil
}

func (tr *Ledger) loadGenerations() error {
	return tr.config.Facts.Scan(prefixGenerations, func(name string, value []byte) error {
		id, err := kv.ParseNodeID(name[len(prefixGenerations):])
		if err != nil {
			return fmt.Errorf("metadata entry %q: %w", name, err)
		}
		tr.generations[id], err = decodeValue(name, value, decodeGeneration)
		return err
	})
}

// encodeGeneration encodes t as the version byte followed by 8 bytes.
func encodeGeneration(gen Tenure) []byte {
	return binary.BigEndian.AppendUint64([]byte{encodingVersion}, uint64(gen))
}

func decodeGeneration(b []byte) (Tenure, error) {
	r := newReader(b)
	gen := Tenure(r.Uint64())
	if gen == 0 {
		r.Fail(wire.ErrBadValue)
	}
	return gen, r.Close()
}
