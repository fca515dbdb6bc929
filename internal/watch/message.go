package watch

import (
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Limits for decoding messages. The transport limits the total size.
const (
	maxChanges    = 1 << 20
	minChangeLen  = 14 // encoded size in bytes of the smallest report of a changed record
	maxWait       = time.Minute
	maxPartitions = 1 << 16
)

// ChangesRequest asks a node for its changes in a bucket after a sequence number.
type ChangesRequest struct {
	Bucket string
	Since  kv.Moment     // If Since is 0, the node lists no changes and only returns its current sequence number.
	Wait   time.Duration // how long to wait if there is no change yet
}

// ChangesReply lists a node's changes up to the sequence number Until.
type ChangesReply struct {
	Changes []kv.News
	Until   kv.Moment
	Floor   kv.Moment // Floor is the first sequence number on the node's present disk. Earlier changes were lost with a former disk.
	// Complete is false if the node no longer remembers all requested changes. The caller must then send a
	// [ScanRequest].
	Complete bool
	Gap      kv.Moment // the latest of the bucket's [RemovalHistory.Gaps]; encoded only if it is not 0
}

// ScanRequest asks a node to scan its records for changes after Since, starting at the Merkle leaf Next.
type ScanRequest struct {
	Bucket, Prefix string
	Since          kv.Moment
	Next           Leaf
	WantHistory    bool // asks the node to include its [RemovalHistory] in the reply
	// Keys, if not empty, makes the node look up only these keys instead of scanning its records.
	Keys []kv.Key
}

// ScanReply lists the changed records that a node found in a range of Merkle leaves. Next is the first leaf
// that it has not scanned.
type ScanReply struct {
	Changes []kv.News
	Next    Leaf
	Until   kv.Moment      // the sequence number of the node's latest change when the scan began
	History RemovalHistory // set only if the request had WantHistory
}

// Append appends the encoding of r.
func (r ChangesRequest) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(wire.AppendString(dst, r.Bucket), uint64(r.Since))
	return binary.AppendUvarint(dst, uint64(r.Wait.Milliseconds()))
}

// DecodeChangesRequest decodes the output of [ChangesRequest.Append].
func DecodeChangesRequest(b []byte) (ChangesRequest, error) {
	rd := wire.NewReader(b)
	r := ChangesRequest{Bucket: rd.String(kv.MaxBucketBytes), Since: kv.Moment(rd.Uvarint())}
	r.Wait = time.Duration(rd.Count(0, int(maxWait.Milliseconds()))) * time.Millisecond
	return r, rd.Finish("changes request")
}

// Append appends the encoding of r.
func (r ChangesReply) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(r.Until)), uint64(r.Floor))
	dst = appendChangeList(wire.AppendBool(dst, r.Complete), r.Changes)
	if r.Gap != 0 {
		dst = binary.AppendUvarint(dst, uint64(r.Gap))
	}
	return dst
}

// DecodeChangesReply decodes the output of [ChangesReply.Append].
func DecodeChangesReply(b []byte) (ChangesReply, error) {
	rd := wire.NewReader(b)
	r := ChangesReply{Until: kv.Moment(rd.Uvarint()), Floor: kv.Moment(rd.Uvarint()), Complete: rd.Bool(), Changes: readChangeList(rd)}
	if rd.Len() > 0 {
		r.Gap = kv.Moment(rd.Uvarint())
		rd.RejectIf(r.Gap == 0)
	}
	return r, rd.Finish("changes reply")
}

// Append appends the encoding of r.
func (r ScanRequest) Append(dst []byte) []byte {
	dst = wire.AppendString(wire.AppendString(dst, r.Bucket), r.Prefix)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(r.Since)), uint64(r.Next))
	return wire.AppendList(wire.AppendBool(dst, r.WantHistory), r.Keys, kv.AppendKey)
}

// DecodeScanRequest decodes the output of [ScanRequest.Append].
func DecodeScanRequest(b []byte) (ScanRequest, error) {
	rd := wire.NewReader(b)
	r := ScanRequest{Bucket: rd.String(kv.MaxBucketBytes), Prefix: rd.String(kv.MaxKeyBytes), Since: kv.Moment(rd.Uvarint())}
	r.Next, r.WantHistory = Leaf(min(rd.Uvarint(), uint64(^Leaf(0)))), rd.Bool()
	r.Keys = wire.ReadList(rd, minChangeLen-10, maxChanges, func() kv.Key { return kv.ReadKey(rd) })
	return r, rd.Finish("scan request")
}

// Append appends the encoding of r.
func (r ScanReply) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(r.Next)), uint64(r.Until))
	dst = binary.AppendUvarint(dst, uint64(r.History.Floor))
	dst = appendChangeList(appendMarks(dst, r.History.Reaped), r.Changes)
	if r.History.Gaps != nil {
		dst = appendMarks(dst, r.History.Gaps)
	}
	return dst
}

// DecodeScanReply decodes the output of [ScanReply.Append].
func DecodeScanReply(b []byte) (ScanReply, error) {
	rd := wire.NewReader(b)
	r := ScanReply{Next: Leaf(min(rd.Uvarint(), uint64(^Leaf(0)))), Until: kv.Moment(rd.Uvarint())}
	r.History = RemovalHistory{Floor: kv.Moment(rd.Uvarint()), Reaped: readMarks(rd)}
	r.Changes = readChangeList(rd)
	if rd.Len() > 0 {
		r.History.Gaps = readMarks(rd)
	}
	return r, rd.Finish("scan reply")
}

func appendMarks(dst []byte, marks map[uint16]kv.Moment) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(marks)))
	for _, p := range slices.Sorted(maps.Keys(marks)) {
		dst = binary.AppendUvarint(binary.BigEndian.AppendUint16(dst, p), uint64(marks[p]))
	}
	return dst
}

func readMarks(rd *wire.Reader) map[uint16]kv.Moment {
	marks := make(map[uint16]kv.Moment)
	for range rd.Count(3, maxPartitions) {
		p := rd.Uint16()
		marks[p] = kv.Moment(rd.Uvarint())
	}
	return marks
}

func appendChangeList(dst []byte, news []kv.News) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(news)))
	for _, n := range news {
		dst = binary.AppendUvarint(kv.AppendKey(dst, n.Key), uint64(n.At))
		dst = append(binary.BigEndian.AppendUint64(dst, n.Digest), n.NMax)
		dst = vclock.AppendClock(dst, n.Clock)
	}
	return dst
}

func readChangeList(rd *wire.Reader) []kv.News {
	return wire.ReadList(rd, minChangeLen, maxChanges, func() kv.News {
		return kv.News{Key: kv.ReadKey(rd), At: kv.Moment(rd.Uvarint()), Digest: rd.Uint64(), NMax: rd.Byte(), Clock: vclock.ReadClock(rd)}
	})
}
