package access

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// tableVersion is the first byte of an encoded table. Later releases may append fields to a token without
// changing the version, and this release preserves such fields. A table with a different version must not be
// read.
const tableVersion = 1

// Limits on decoded tables. A table that exceeds them is corrupt.
const (
	maxEntries    = 1 << 20
	maxEntryBytes = 64 << 10
	leastEntry    = len(Hash{}) + 1 // smallest size of an encoded entry
)

// Append appends the encoding of t to dst. Equal tables have equal encodings.
func (t Table) Append(dst []byte) []byte {
	dst = wire.AppendBool(append(dst, tableVersion), t.order.Closed)
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, uint64(t.order.At)), uint64(t.order.By))
	dst = binary.AppendUvarint(dst, uint64(len(t.tokens)))
	hashes := slices.SortedFunc(maps.Keys(t.tokens), func(a, b Hash) int { return bytes.Compare(a[:], b[:]) })
	var entry []byte
	for _, hash := range hashes {
		entry = t.tokens[hash].append(entry[:0])
		dst = wire.AppendBytes(append(dst, hash[:]...), entry)
	}
	return dst
}

// Decode parses the output of [Table.Append]. Empty input yields the zero Table.
func Decode(b []byte) (Table, error) {
	if len(b) == 0 {
		return Table{}, nil
	}
	rd := wire.NewReader(b)
	if v := rd.Byte(); v != tableVersion {
		return Table{}, fmt.Errorf("decode the table of access tokens: version %d is of a later release: upgrade this node", v)
	}
	order := Order{Closed: rd.Bool(), At: kv.HLC(rd.Uint64()), By: kv.NodeID(rd.Uint64())}
	tokens := make(map[Hash]Token)
	var last Hash
	for i := range rd.Count(leastEntry, maxEntries) {
		var hash Hash
		for at := 0; at < len(hash); at += 8 {
			binary.BigEndian.PutUint64(hash[at:], rd.Uint64())
		}
		token, err := readToken(rd.Bytes(maxEntryBytes))
		if err != nil || i > 0 && bytes.Compare(hash[:], last[:]) <= 0 {
			rd.Fail(wire.ErrBadValue)
		}
		tokens[hash], last = token, hash
	}
	if err := rd.Close(); err != nil {
		return Table{}, fmt.Errorf("decode the table of access tokens: %w", err)
	}
	return newTable(order, tokens), nil
}

func (t Token) append(dst []byte) []byte {
	dst = wire.AppendBool(wire.AppendString(dst, t.Name), t.Revoked)
	dst = binary.AppendUvarint(appendTime(appendTime(append(dst, byte(t.Role)), t.Made), t.Until), uint64(t.Rate))
	dst = binary.AppendUvarint(dst, uint64(len(t.Buckets)))
	for _, pattern := range t.Buckets {
		dst = wire.AppendString(dst, pattern)
	}
	return append(dst, t.later...)
}

func readToken(b []byte) (Token, error) {
	rd := wire.NewReader(b)
	t := Token{Name: rd.String(nameLength), Revoked: rd.Bool()}
	t.Role, t.Made, t.Until, t.Rate = Role(rd.Byte()), readTime(rd), readTime(rd), uint32(min(rd.Uvarint(), MaxRate))
	for range rd.Count(1, MaxPatterns) {
		t.Buckets = append(t.Buckets, rd.String(kv.MaxBucketBytes+1))
	}
	t.later = string(rd.Rest())
	return t, rd.Err()
}

// appendTime appends a time in Unix milliseconds. The zero time is encoded as 0.
func appendTime(dst []byte, at time.Time) []byte {
	if at.IsZero() {
		return binary.AppendUvarint(dst, 0)
	}
	return binary.AppendUvarint(dst, uint64(max(1, at.UnixMilli())))
}

func readTime(rd *wire.Reader) time.Time {
	ms := rd.Uvarint()
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(min(ms, 1<<50)))
}
