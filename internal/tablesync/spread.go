// Package tablesync has the words in which nodes tell one another of a table that merges,
// until all of them hold the same.
package tablesync

import (
	"encoding/binary"
	"fmt"

	"github.com/starling-kv/starling/internal/wire"
)

// Table is a value that all nodes come to hold the same of, whatever they have heard first.
type Table[T any] interface {
	// Merge returns what a node knows that has heard of both. It is commutative,
	// associative and idempotent.
	Merge(other T) T
	// Digest identifies the content. It is 0 for nothing.
	Digest() uint64
	// Append appends the encoding.
	Append(dst []byte) []byte
}

const (
	// wordVersion is the first byte of a word. Later releases add to its end.
	wordVersion = 1
	// maxTableBytes bounds a table on its way: many nodes, each cut off from the others, may
	// have filled theirs.
	maxTableBytes = 64 << 20
)

// Message is what one node tells another of its table.
type Message[T Table[T]] struct {
	Digest uint64 // of the table that the teller holds
	Table  T      // that table, or nothing where its digest may be enough
}

// Reply returns what a node that holds a table says to a word, of whose table that is a
// part by now.
func Reply[T Table[T]](held T, w Message[T]) Message[T] {
	answer := Message[T]{Digest: held.Digest()}
	if answer.Digest != w.Digest {
		answer.Table = held
	}
	return answer
}

// Append appends the encoding of w.
func (w Message[T]) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(append(dst, wordVersion), w.Digest)
	if w.Table.Digest() == 0 {
		return wire.AppendBytes(dst, nil)
	}
	return wire.AppendBytes(dst, w.Table.Append(nil))
}

// Decoder returns what reads words whose tables decode reads. It passes over what a later
// release adds.
func Decoder[T Table[T]](decode func([]byte) (T, error)) func([]byte) (Message[T], error) {
	return func(b []byte) (w Message[T], err error) {
		rd := wire.NewReader(b)
		if v := rd.Byte(); rd.Err() == nil && v != wordVersion {
			rd.Fail(fmt.Errorf("version %d is of a later release", v))
		}
		digest, table := rd.Uint64(), rd.Bytes(maxTableBytes)
		if err := rd.Err(); err != nil {
			return w, fmt.Errorf("decode what a node tells of a table: %w", err)
		}
		w.Digest = digest
		w.Table, err = decode(table)
		return w, err
	}
}
