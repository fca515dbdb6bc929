// Package wire reads and writes the primitive fields of Starling's binary formats: fixed-size integers,
// unsigned varints and length-prefixed bytes.
//
// A [Reader] remembers its first error, so a decoder can read all its fields and check for an error once.
// Every length is checked against the remaining input before anything is allocated, so a malicious length
// costs nothing. Varints must be minimal, so each value has exactly one encoding, and encodings can be
// compared and hashed in place of values.
package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// A [Reader] fails with one of these errors. Decoders wrap them with the name of the message that they
// decode.
var (
	ErrShort    = errors.New("truncated")
	ErrVarint   = errors.New("varint too long or not minimal")
	ErrTooLarge = errors.New("length exceeds the limit")
	ErrTrailing = errors.New("unexpected trailing bytes")
	ErrBadValue = errors.New("value out of range")
)

// Reader reads fields from the front of a byte slice. The zero value has no input. A Reader is not safe for
// concurrent use.
type Reader struct {
	rest []byte
	err  error
}

// NewReader returns a reader over b, which it does not copy.
func NewReader(b []byte) *Reader { return &Reader{rest: b} }

// Err returns the first error that occurred.
func (r *Reader) Err() error { return r.err }

// Fail records err unless an earlier error is already recorded, and makes
// every later read return zero.
func (r *Reader) Fail(err error) {
	if r.err == nil {
		r.err = err
	}
	r.rest = nil
}

// RejectIf fails with [ErrBadValue] if invalid is true. Decoders check the fields that they have read with it.
func (r *Reader) RejectIf(invalid bool) {
	if invalid {
		r.Fail(ErrBadValue)
	}
}

// Len returns the number of unread bytes.
func (r *Reader) Len() int { return len(r.rest) }

// Rest consumes and returns all unread bytes.
func (r *Reader) Rest() []byte {
	b := r.rest
	r.rest = nil
	return b
}

// Close returns the first error that occurred, or [ErrTrailing] if unread bytes remain.
func (r *Reader) Close() error {
	if r.err == nil && len(r.rest) != 0 {
		r.err = ErrTrailing
	}
	return r.err
}

// Finish is like [Reader.Close], but its error names the message that was being decoded.
func (r *Reader) Finish(message string) error {
	if err := r.Close(); err != nil {
		return fmt.Errorf("decode %s: %w", message, err)
	}
	return nil
}

// FinishExtensible is like [Reader.Finish], but ignores unread bytes, which a later release may have added.
func (r *Reader) FinishExtensible(message string) error {
	r.Rest()
	return r.Finish(message)
}

// Version reads the version byte of a message, and fails if it is not want.
func (r *Reader) Version(want byte) {
	if v := r.Byte(); r.err == nil && v != want {
		r.Fail(fmt.Errorf("unknown message version %d", v))
	}
}

// Byte reads one byte.
func (r *Reader) Byte() byte {
	b := r.readN(1)
	if b == nil {
		return 0
	}
	return b[0]
}

// Uint16 reads a big-endian 16-bit integer.
func (r *Reader) Uint16() uint16 {
	b := r.readN(2)
	if b == nil {
		return 0
	}
	return binary.BigEndian.Uint16(b)
}

// Uint32 reads a big-endian 32-bit integer.
func (r *Reader) Uint32() uint32 {
	b := r.readN(4)
	if b == nil {
		return 0
	}
	return binary.BigEndian.Uint32(b)
}

// Uint64 reads a big-endian 64-bit integer.
func (r *Reader) Uint64() uint64 {
	b := r.readN(8)
	if b == nil {
		return 0
	}
	return binary.BigEndian.Uint64(b)
}

// Array16 reads 16 bytes, such as an ID or a hash.
func (r *Reader) Array16() (a [16]byte) {
	copy(a[:], r.readN(len(a)))
	return a
}

// Varint reads a signed varint, as [binary.AppendVarint] writes it.
func (r *Reader) Varint() int64 {
	u := r.Uvarint()
	return int64(u>>1) ^ -int64(u&1)
}

// Uvarint reads a minimal unsigned varint of at most ten bytes.
func (r *Reader) Uvarint() uint64 {
	v, n := binary.Uvarint(r.rest)
	switch {
	case r.err != nil:
		return 0
	case n == 0:
		r.Fail(ErrShort)
		return 0
	case n < 0 || (n > 1 && r.rest[n-1] == 0):
		r.Fail(ErrVarint)
		return 0
	}
	r.rest = r.rest[n:]
	return v
}

// Count reads a varint that gives the number of items that follow, each of which takes at least minSize
// bytes. It fails if the number exceeds limit, or if the remaining input is too short for that many items.
func (r *Reader) Count(minSize, limit int) int {
	v := r.Uvarint()
	if v > uint64(limit) {
		r.Fail(ErrTooLarge)
		return 0
	}
	if v*uint64(minSize) > uint64(len(r.rest)) {
		r.Fail(ErrShort)
		return 0
	}
	return int(v)
}

// Bytes reads a varint length, which must not exceed limit, and then that many bytes. The result aliases the
// input.
func (r *Reader) Bytes(limit int) []byte { return r.readN(r.Count(1, limit)) }

// String reads a string that [AppendString] wrote, of at most limit bytes. The result is a copy.
func (r *Reader) String(limit int) string { return string(r.Bytes(limit)) }

// Bool reads one byte that must be 0 or 1.
func (r *Reader) Bool() bool {
	b := r.Byte()
	r.RejectIf(b > 1)
	return b == 1
}

func (r *Reader) readN(n int) []byte {
	if n > len(r.rest) || r.err != nil {
		r.Fail(ErrShort)
		return nil
	}
	b := r.rest[:n:n]
	r.rest = r.rest[n:]
	return b
}

// ReadList reads a list that [AppendList] wrote, and returns nil if it is empty. minSize and limit are those
// of [Reader.Count]. readItem must read one item from r, and is not called again after an error. It takes no
// argument because passing r to a function value would move every reader to the heap.
func ReadList[T any](r *Reader, minSize, limit int, readItem func() T) []T {
	n := r.Count(minSize, limit)
	if n == 0 {
		return nil
	}
	list := make([]T, 0, n)
	for len(list) < n && r.err == nil {
		list = append(list, readItem())
	}
	return list
}

// ReadUint64s reads a list of at most limit integers that [AppendUint64s] wrote, and returns nil if it is empty.
func ReadUint64s[T ~uint64](r *Reader, limit int) []T {
	return ReadList(r, 8, limit, func() T { return T(r.Uint64()) })
}

// AppendList appends the length of list as a varint, and then each item.
func AppendList[T any](dst []byte, list []T, appendItem func([]byte, T) []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(list)))
	for _, item := range list {
		dst = appendItem(dst, item)
	}
	return dst
}

// AppendUint64s appends a list of big-endian 64-bit integers.
func AppendUint64s[T ~uint64](dst []byte, list []T) []byte {
	return AppendList(dst, list, func(dst []byte, v T) []byte { return binary.BigEndian.AppendUint64(dst, uint64(v)) })
}

// AppendBytes appends a varint length and b.
func AppendBytes(dst, b []byte) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(b))), b...)
}

// AppendString appends a varint length and s.
func AppendString(dst []byte, s string) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(s))), s...)
}

// AppendBool appends 1 for true and 0 for false.
func AppendBool(dst []byte, b bool) []byte {
	if b {
		return append(dst, 1)
	}
	return append(dst, 0)
}
