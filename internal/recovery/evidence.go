package recovery

import (
	"encoding/binary"
	"fmt"

	"github.com/starling-kv/starling/kv"
)

// ExportEvidence returns the number of another node's latest known start, and its encoded position and generation.
func (tr *Tracker) ExportEvidence(id kv.NodeID) (start uint64, evidence []byte) {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	p := tr.others[id]
	return p.Start.Number, binary.AppendUvarint(encodePosition(p), uint64(tr.generations[id]))
}

// ImportEvidence durably stores the result of a member's [Tracker.ExportEvidence], unless this node knows a later state.
// A node that joins while another is down can thereby detect whether that one returns with an old disk.
//
// Only a joining node may call it. On a member, the later position could replace the only evidence of a rollback.
func (tr *Tracker) ImportEvidence(id kv.NodeID, evidence []byte) error {
	r := newReader(evidence)
	p, generation := readPosition(r), Generation(readCount(r))
	if err := r.Close(); err != nil {
		return fmt.Errorf("decode the position of node %v: %w", id, err)
	}
	if err := tr.recordGeneration(Announcement{From: id, Generation: generation}); err != nil {
		return err
	}
	tr.mu.RLock()
	known := tr.others[id]
	tr.mu.RUnlock()
	if p.compare(known) <= 0 {
		return nil
	}
	err := tr.config.Metadata.Update(positionKey(id), func(old []byte) ([]byte, error) {
		stored, err := decodeValue(positionKey(id), old, decodePosition)
		if err != nil || p.compare(stored) <= 0 {
			return old, err
		}
		return encodePosition(p), nil
	})
	if err != nil {
		return fmt.Errorf("store the position of node %v: %w", id, err)
	}
	tr.cachePosition(id, p)
	return nil
}
