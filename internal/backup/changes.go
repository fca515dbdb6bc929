package backup

import (
	"encoding/binary"
	"fmt"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// This file defines the request and the response of PUT /backup/changes.

// ChangeWant requests the records in which a snapshot of a partition differs from an earlier state. That state may come from any
// replica.
type ChangeWant struct {
	Want

	// Diffs holds, for each of Leaves, the leaf's sum in the earlier state XOR its sum in the snapshot.
	Diffs []uint64
}

// NewChangeWant returns the request for the changes from an earlier tree to a snapshot. It has no leaves if nothing has changed.
func NewChangeWant(earlier *merkle.Tree, snapshot *Summary) ChangeWant {
	w := ChangeWant{Want: Want{Partition: snapshot.Partition, Snapshot: snapshot.Snapshot, Leaves: earlier.Diff(&snapshot.Tree)}}
	for _, leaf := range w.Leaves {
		w.Diffs = append(w.Diffs, earlier[leaf].Sum^snapshot.Tree[leaf].Sum)
	}
	return w
}

// ChangePage is one page of the response to a list of [ChangeWant].
type ChangePage struct {
	// Records holds the changed records as written by [AppendSent], in the order of the requested partitions and leaves. A removed
	// record has the digest 0 and no bytes.
	Records []byte
	// Whole lists the leaves whose changes the node does not know. The caller must read them from the snapshot. They replace all
	// that it has of these leaves, including records from this page and earlier ones.
	Whole []Want
	// Rest is the request for the next page. It is empty on the last page.
	Rest []ChangeWant
}

// AppendChangeWants appends the body of a request, which takes at most 2.4 KB per partition, and the key to continue behind.
func AppendChangeWants(dst []byte, wants []ChangeWant) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(wants)))
	for _, w := range wants {
		dst = appendWant(dst, w.Want)
		for _, diff := range w.Diffs {
			dst = binary.BigEndian.AppendUint64(dst, diff)
		}
	}
	return dst
}

// DecodeChangeWants decodes the output of [AppendChangeWants].
func DecodeChangeWants(body []byte) ([]ChangeWant, error) {
	r := wire.NewReader(body)
	wants := readChangeWants(r)
	if err := r.Close(); err != nil {
		return nil, fmt.Errorf("decode the request for changes: %w", err)
	}
	return wants, nil
}

// Append appends the body of a response.
func (p ChangePage) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(AppendChangeWants(dst, p.Rest), uint64(len(p.Whole)))
	for _, w := range p.Whole {
		dst = appendWant(dst, w)
	}
	return wire.AppendBytes(dst, p.Records)
}

// DecodeChangePage decodes the output of [ChangePage.Append], and refuses a truncated body. The result refers to body.
func DecodeChangePage(body []byte) (ChangePage, error) {
	r := wire.NewReader(body)
	p := ChangePage{Rest: readChangeWants(r)}
	for range r.Count(minWantBytes, maxPartitions) {
		p.Whole = append(p.Whole, readWant(r))
	}
	p.Records = r.Bytes(len(body))
	if err := r.Close(); err != nil {
		return ChangePage{}, fmt.Errorf("decode a page of changes: %w", err)
	}
	return p, nil
}

const minWantBytes = 2 + 8 + 1 + 1

func appendWant(dst []byte, w Want) []byte {
	dst = binary.BigEndian.AppendUint16(dst, uint16(w.Partition))
	dst = wire.AppendBytes(binary.BigEndian.AppendUint64(dst, w.Snapshot), w.Leaves)
	if w.After == (kv.Key{}) {
		return append(dst, 0)
	}
	return kv.AppendKey(append(dst, 1), w.After)
}

func readWant(r *wire.Reader) Want {
	w := Want{Partition: int(r.Uint16()), Snapshot: r.Uint64(), Leaves: r.Bytes(merkle.Leaves)}
	for i := 1; i < len(w.Leaves); i++ {
		r.RejectIf(w.Leaves[i] <= w.Leaves[i-1])
	}
	if r.Bool() {
		w.After = kv.ReadKey(r)
		r.RejectIf(len(w.Leaves) == 0 || w.Leaves[0] != w.After.Leaf())
	}
	return w
}

func readChangeWants(r *wire.Reader) (wants []ChangeWant) {
	for range r.Count(minWantBytes, maxPartitions) {
		w := ChangeWant{Want: readWant(r)}
		for range w.Leaves {
			w.Diffs = append(w.Diffs, r.Uint64())
		}
		wants = append(wants, w)
	}
	return wants
}
