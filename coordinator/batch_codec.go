package coordinator

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
)

// maxFetches bounds how many keys a node is asked for at once.
const maxFetches = 1024

// FetchRequests ask a replica for several keys. They bring no views.
type FetchRequests []FetchUnless

// FetchReplies answer them, in their order.
type FetchReplies []FetchReply

// Append appends the encoding of all.
func (all FetchRequests) Append(dst []byte) []byte { return appendEach(dst, all) }

// DecodeFetchRequests reads what [FetchRequests.Append] writes.
func DecodeFetchRequests(b []byte) (FetchRequests, error) { return readEach(b, DecodeFetchUnless) }

// Append appends the encoding of all.
func (all FetchReplies) Append(dst []byte) []byte { return appendEach(dst, all) }

// DecodeFetchReplies reads what [FetchReplies.Append] writes. The records share b's storage.
func DecodeFetchReplies(b []byte) (FetchReplies, error) { return readEach(b, DecodeFetchReply) }

func appendEach[M interface{ Append(dst []byte) []byte }](dst []byte, all []M) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(all)))
	var one []byte
	for _, m := range all {
		one = m.Append(one[:0])
		dst = wire.AppendBytes(dst, one)
	}
	return dst
}

func readEach[M any](b []byte, decode func([]byte) (M, error)) ([]M, error) {
	rd := wire.NewReader(b)
	all := make([]M, rd.Count(1, maxFetches))
	for i := range all {
		var err error
		if all[i], err = decode(rd.Bytes(rd.Len())); err != nil {
			return nil, err
		}
	}
	return all, closeMessage(rd, "several messages")
}
