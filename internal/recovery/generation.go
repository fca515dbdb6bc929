package recovery

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/starling-kv/starling/kv"
)

// Generation numbers the successive data directories of one node, so that members can reject a directory that
// has been replaced. A member that has seen a generation rejects all lower ones.
//
// The first directory has generation 0. A replacement directory learns the node's last restart counter from
// the members, and continues with a higher value. That value becomes its generation.
type Generation uint64

// PendingGeneration is the generation of a replacement data directory until enough members have recorded the
// node's first start on it. It is higher than any other generation.
const PendingGeneration Generation = math.MaxUint64

// ReplaceDirectory records that this empty data directory replaces the node's previous one. The data of the
// previous directory counts as lost, and members will reject that directory permanently.
func (tr *Tracker) ReplaceDirectory() error {
	if err := tr.storeGeneration(PendingGeneration); err != nil {
		return err
	}
	return tr.RecordDataLoss(CauseRollback)
}

// AdoptDirectory records that this node is reusing the data directory of a permanently removed node. The
// directory is treated like a rolled-back disk: the records in it are moved to quarantine before this node
// serves requests.
func (tr *Tracker) AdoptDirectory() error { return tr.recordRollback() }

// storeGeneration durably sets the directory's generation. It may be called only before the Tracker is
// shared.
func (tr *Tracker) storeGeneration(gen Generation) error {
	err := tr.config.Metadata.Update(keyGeneration, func([]byte) ([]byte, error) { return encodeGeneration(gen), nil })
	if err != nil {
		return fmt.Errorf("store the generation of the data directory: %w", err)
	}
	tr.generation = gen
	return nil
}

// loadGeneration loads the number that tells this data directory apart from the node's earlier ones.
//
// A replacement directory has the placeholder [PendingGeneration] until a quorum of members has acknowledged
// a start from it. The next call of loadGeneration then stores the node's latest restart counter as the real
// number. That outranks all earlier directories, because no member can know a higher counter.
func (tr *Tracker) loadGeneration() (err error) {
	if tr.generation, err = loadValue(tr.config.Metadata, keyGeneration, decodeGeneration); err != nil || tr.generation != PendingGeneration {
		return err
	}
	h, err := loadValue(tr.config.Metadata, keyHistory, decodeHistory)
	if err != nil || h.Base == (Position{}) {
		return err
	}
	return tr.storeGeneration(Generation(h.Tip().Start.Number))
}

// Generation returns the generation of the node's data directory.
func (tr *Tracker) Generation() Generation {
	if tr.generation != PendingGeneration {
		return tr.generation
	}
	if h := tr.currentHistory(); h.Base != (Position{}) {
		return Generation(h.Tip().Start.Number)
	}
	return PendingGeneration
}

// IsReplaced reports whether node id is known to have a newer data directory than generation gen.
func (tr *Tracker) IsReplaced(id kv.NodeID, gen Generation) bool {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return gen < max(tr.generations[id], tr.greeted[id])
}

// NoteGeneration remembers the generation that a node has shown in a handshake, so that its older directories count as
// replaced. The node cannot announce itself while a process on one of them is connected.
//
// A directory that has not registered yet has replaced nothing, and must not displace a running process.
func (tr *Tracker) NoteGeneration(id kv.NodeID, gen Generation) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	if gen != PendingGeneration && gen > tr.greeted[id] {
		tr.greeted[id] = gen
	}
}

// recordGeneration durably stores the generation of the announcing node's data directory, if it is higher
// than the known one.
func (tr *Tracker) recordGeneration(a Announcement) error {
	gen := a.Generation
	if gen == PendingGeneration {
		gen = Generation(a.History.Tip().Start.Number)
	}
	tr.mu.RLock()
	known := tr.generations[a.From]
	tr.mu.RUnlock()
	if gen <= known {
		return nil
	}
	name := generationKey(a.From)
	err := tr.config.Metadata.Update(name, func(old []byte) ([]byte, error) {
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

func (tr *Tracker) loadGenerations() error {
	return tr.config.Metadata.Scan(prefixGenerations, func(name string, value []byte) error {
		id, err := kv.ParseNodeID(name[len(prefixGenerations):])
		if err != nil {
			return fmt.Errorf("metadata entry %q: %w", name, err)
		}
		tr.generations[id], err = decodeValue(name, value, decodeGeneration)
		return err
	})
}

// encodeGeneration encodes gen as the version byte followed by 8 bytes.
func encodeGeneration(gen Generation) []byte {
	return binary.BigEndian.AppendUint64([]byte{encodingVersion}, uint64(gen))
}

func decodeGeneration(b []byte) (Generation, error) {
	r := newReader(b)
	gen := Generation(r.Uint64())
	r.RejectIf(gen == 0)
	return gen, r.Close()
}
