package kv

import (
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"
)

// Leaf returns the key's leaf in the Merkle tree of its partition. The low bits of [Key.Hash] select the
// leaf, and the high bits select the partition. The low bits do not depend on the key's group.
func (k Key) Leaf() uint8 { return uint8(k.hashName()) }

// Digest returns a hash of a key and the canonical encoding of its record. Different records collide with a
// probability of 2^-64. Clients cannot force a collision, because a record contains random actors and
// timestamps that the nodes choose.
func Digest(k Key, canonical []byte) uint64 {
	var buf [8]byte
	binary.BigEndian.PutUint64(buf[:], k.Spread())
	var d xxhash.Digest
	d.Reset()
	_, _ = d.Write(buf[:])
	_, _ = d.Write(canonical)
	return d.Sum64()
}

// Hash returns a fingerprint of the record for display: the xxhash64 of its canonical encoding, in
// hexadecimal.
func (r Record) Hash() string { return fmt.Sprintf("%016x", xxhash.Sum64(AppendRecord(nil, r))) }
