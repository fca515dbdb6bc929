// Package tablesync defines the message with which nodes synchronize a replicated table, such as the bucket
// settings. Tables merge like a CRDT, so all nodes converge on the same table. A node first sends only a
// digest, and whole tables are exchanged only if the digests differ.
package tablesync

import (
	"encoding/binary"
	"fmt"

	"github.com/starling-kv/starling/internal/base/wire"
)

// Table is a replicated value that converges on all nodes, regardless of the order in which they receive
// updates.
type Table[T any] interface {
	// Merge returns the combination of the two tables. It is commutative, associative and idempotent.
	Merge(other T) T
	// Digest returns a hash of the table's content, or 0 for an empty table.
	Digest() uint64
	// Append appends the encoded table to dst.
	Append(dst []byte) []byte
}

const (
	// messageVersion is the first byte of an encoded message. Later releases may append fields without
	// changing it.
	messageVersion = 1
	// maxTableBytes limits the size of a received table. The limit is generous, because a table may be the
	// merge of many full tables that nodes built separately during a network partition.
	maxTableBytes = 64 << 20
)

// Message describes the sender's table. It serves as both request and reply.
type Message[T Table[T]] struct {
	Digest uint64 // digest of the sender's table
	Table  T      // the sender's table; empty if only the digest is sent
}

// Reply returns the reply to the message m, which includes the local table only if the digests differ. The
// caller must already have merged m.Table into local.
func Reply[T Table[T]](local T, m Message[T]) Message[T] {
	reply := Message[T]{Digest: local.Digest()}
	if reply.Digest != m.Digest {
		reply.Table = local
	}
	return reply
}

// Append appends the encoded message to dst.
func (m Message[T]) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(append(dst, messageVersion), m.Digest)
	if m.Table.Digest() == 0 {
		return wire.AppendBytes(dst, nil)
	}
	return wire.AppendBytes(dst, m.Table.Append(nil))
}

// Decoder returns a function that decodes messages, using decode for their tables. The function ignores
// trailing fields that a later release may add.
func Decoder[T Table[T]](decode func([]byte) (T, error)) func([]byte) (Message[T], error) {
	return func(b []byte) (m Message[T], err error) {
		rd := wire.NewReader(b)
		if v := rd.Byte(); rd.Err() == nil && v != messageVersion {
			rd.Fail(fmt.Errorf("unknown version %d, probably from a newer release", v))
		}
		digest, table := rd.Uint64(), rd.Bytes(maxTableBytes)
		if err := rd.Err(); err != nil {
			return m, fmt.Errorf("decode table sync message: %w", err)
		}
		m.Digest = digest
		m.Table, err = decode(table)
		return m, err
	}
}
