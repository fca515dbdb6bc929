package skeleton

import (
	"bufio"
	"encoding/binary"
	"errors"
)

// The layout of a frame, with sizes in bytes. Numbers are little-endian.
//
//	length      4  size of the rest of the frame
//	id          4  matches a reply to its request
//	kind        1
//	key length  2
//	key, value
const (
	lengthSize = 4
	headSize   = lengthSize + 4 + 1 + 2
)

type kind uint8

const (
	kindAnswer kind = iota // carries the value, if the request was a get and found one
	kindGet
	kindPut
	kindPutSync
)

type frame struct {
	id         uint32
	kind       kind
	key, value []byte
}

func appendFrame(dst []byte, f frame) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, uint32(headSize-lengthSize+len(f.key)+len(f.value)))
	dst = binary.LittleEndian.AppendUint32(dst, f.id)
	dst = append(dst, byte(f.kind))
	dst = binary.LittleEndian.AppendUint16(dst, uint16(len(f.key)))
	return append(append(dst, f.key...), f.value...)
}

var errFrame = errors.New("skeleton: broken frame")

// readFrame returns the next frame, which points into the buffer of r and is valid until the next call. A
// frame that is larger than the buffer is an error.
func readFrame(r *bufio.Reader) (frame, error) {
	length, err := r.Peek(lengthSize)
	if err != nil {
		return frame{}, err
	}
	size := lengthSize + int(binary.LittleEndian.Uint32(length))
	b, err := r.Peek(size)
	if err != nil {
		return frame{}, err
	}
	if _, err := r.Discard(size); err != nil {
		return frame{}, err
	}
	if size < headSize {
		return frame{}, errFrame
	}
	key := headSize + int(binary.LittleEndian.Uint16(b[headSize-2:]))
	if key > size {
		return frame{}, errFrame
	}
	return frame{
		id: binary.LittleEndian.Uint32(b[lengthSize:]), kind: kind(b[lengthSize+4]),
		key: b[headSize:key], value: b[key:],
	}, nil
}
