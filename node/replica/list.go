package replica

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// listBatch is the number of keys that a listing reads before it yields the processor to other requests.
const listBatch = 64

// Names lists the keys of a bucket that this node owns, with a summary of each key's local state.
func (r *Replica) Names(req message.ListRequest) (reply message.ListReply, err error) {
	v, err := r.checkFence(req.Fence.Digest)
	if err != nil {
		return reply, err
	}
	if !r.tracker.Registered() {
		return reply, errNotRegistered()
	}
	// Find the partitions in which this node's data may be incomplete. Check again after the listing, because
	// a repair or a data loss may happen while it runs.
	behind := r.stalePartitions(v, &req)
	var details *detailer
	if req.Detail != message.DetailNames {
		// As in a read, take the numbers before the records, so that they are never too high.
		details = &detailer{replica: r, level: req.Detail, sendsRecords: !r.hasHomes(req.Bucket), reaps: r.reapNumbers.listStored()}
	}
	if req.Index != 0 {
		err = r.appendEntries(&reply, v, &req, details)
	} else {
		err = r.appendKeys(&reply, v, &req, details)
	}
	if err != nil {
		return message.ListReply{}, clientError(err)
	}
	reply.OutOfSync = slices.Concat(behind, r.stalePartitions(v, &req))
	slices.Sort(reply.OutOfSync)
	reply.OutOfSync = slices.Compact(reply.OutOfSync)
	reply.HasSmallN = r.hasSmallN != nil && r.hasSmallN(req.Bucket)
	return reply, nil
}

// appendKeys fills the reply from the key index.
func (r *Replica) appendKeys(reply *message.ListReply, v ring.View, req *message.ListRequest, details *detailer) error {
	rest := storage.NameRange{Bucket: req.Bucket, Prefix: req.Prefix, After: req.After, Before: req.Before, Reverse: req.Reverse}
	cursor := &rest.After
	if req.Reverse {
		cursor = &rest.Before
	}
	for len(reply.Names) < req.Limit && !details.isFull() {
		keys, more, err := r.store.ListRange(rest, min(listBatch, req.Limit-len(reply.Names)))
		if err != nil {
			return listError(err)
		}
		done := r.appendNames(reply, v, req, keys, details)
		if reply.More = more || done < len(keys); !reply.More {
			break
		}
		*cursor = keys[done-1].Slot.Key.Name
		runtime.Gosched()
	}
	return nil
}

// appendNames adds the keys that this node owns to the reply until it is full. It returns how many keys it has examined.
func (r *Replica) appendNames(
	reply *message.ListReply, v ring.View, req *message.ListRequest, keys []storage.ListEntry, details *detailer,
) int {
	for i := range keys {
		l := &keys[i]
		if details.isFull() {
			return i
		}
		if !v.Owns(r.self, ring.Partition(l.Slot.Partition), req.N) {
			continue
		}
		if s, ok := r.describeKey(l, req); ok {
			details.addTo(&s, l)
			reply.Names = append(reply.Names, s)
		}
	}
	return len(keys)
}

// A detailer adds sizes and records to the names of one listing. A nil detailer adds nothing.
type detailer struct {
	replica      *Replica
	level        message.Detail
	sendsRecords bool
	reaps        map[uint16]uint64 // by partition

	recordBytes, valueBytes int // the totals so far
	buffer                  []byte
}

func (d *detailer) isFull() bool {
	return d != nil && (d.recordBytes >= pageBytes || (d.level != message.DetailItemSizes && d.valueBytes >= message.MaxListedBytes))
}

func (d *detailer) addTo(s *message.NameState, l *storage.ListEntry) {
	if d == nil || s.IsAbsent() {
		return
	}
	s.Size = measureRecord(l.Record, d.level)
	d.valueBytes += s.Size
	if d.sendsRecords && s.Values > 0 && kv.SizeHint(l.Record) <= message.MaxListedRecordBytes {
		if d.buffer = kv.AppendRecord(d.buffer[:0], l.Record); len(d.buffer) <= message.MaxListedRecordBytes {
			s.Record, s.Reap = string(d.buffer), d.reaps[l.Slot.Partition]
			d.recordBytes += len(s.Record)
		}
	}
	for i := 0; i < len(l.Items) && d.level >= message.DetailItems; i++ {
		if s.Has(l.Items[i].Kind) {
			s.Size += d.replica.estimateCollection(l.Slot, l.Items[i], d.level)
		}
	}
}

func measureRecord(rec kv.Record, level message.Detail) int {
	size := kv.SizeHint(rec)
	for i := range rec.Live {
		if v := &rec.Live[i].Value; v.External && level >= message.DetailValues {
			size += int(v.Length)
		}
	}
	return size
}

// estimateCollection estimates the bytes of a collection from its first items, up to the size of a page.
func (r *Replica) estimateCollection(own kv.Slot, c storage.Collection, level message.Detail) int {
	const usualItemBytes, maxMeasuredItems = 256, 128
	sampledItems := uint64(16)
	switch isMeasured := level >= message.DetailItemSizes && message.HasItemValues(c.Kind); {
	case isMeasured && c.Records > maxMeasuredItems:
		return message.MaxListedBytes
	case isMeasured:
		sampledItems = maxMeasuredItems
	case c.Records <= sampledItems && !kv.IsChunked(c.Kind): // too small to be worth a read
		return int(c.Records) * usualItemBytes
	}
	var count, size uint64
	_ = r.store.ScanItems(own, c.Kind, "", func(item string, rec kv.Record) error { // the read of the key reports any damage
		size += uint64(len(item) + measureRecord(rec, message.DetailValues))
		if count++; count == sampledItems {
			return errPageEnd
		}
		return nil
	})
	return int(min(max(size, size/max(count, 1)*c.Shown), message.MaxListedBytes))
}

// listError converts the store's error about an incomplete key index into a retryable error for the client.
func listError(err error) error {
	indexErr, ok := errors.AsType[*storage.IndexError](err)
	if !ok {
		return err
	}
	return &kv.Error{
		Code: kv.CodeNotReady, RetryAfter: 5 * time.Second, Message: fmt.Sprintf("%v: try again later, or use a smaller r", indexErr),
	}
}

// stalePartitions returns a listing's partitions that this node owns but whose data may be incomplete, because it is
// catching up or may have lost records. Its replies for those partitions do not count toward a quorum.
func (r *Replica) stalePartitions(v ring.View, req *message.ListRequest) (all []uint16) {
	first, end := bucket.PrefixPartitions(req.Bucket, cmp.Or(index.FormatTag(req.Group), req.Prefix), v.Partitions(), v.Partition)
	for i := first; i < end; i++ {
		p := ring.Partition(i)
		if v.Owns(r.self, p, req.N) && (!r.hasCaughtUp(v, req.Bucket, uint16(i)) || r.hasSuspectLeaf(uint16(i))) {
			all = append(all, uint16(i))
		}
	}
	return all
}

func (r *Replica) hasSuspectLeaf(partition uint16) bool {
	if r.tracker.SuspectCount() == 0 {
		return false
	}
	for leaf := range merkle.Leaves {
		if r.tracker.IsSuspect(partition, uint8(leaf)) {
			return true
		}
	}
	return false
}

// describeKey returns the summary of one key for a listing. ok is false if this node stores nothing under the
// key.
func (r *Replica) describeKey(l *storage.ListEntry, req *message.ListRequest) (s message.NameState, ok bool) {
	s.Name, s.Digest = l.Slot.Key.Name, l.Digest
	if l.Damaged || l.Record.Absent() && l.Items == nil && !r.verifyLeaf(l.Slot) {
		// Data may be lost here. The mark keeps this node's listing of the partition from counting toward a
		// quorum.
		r.tracker.MarkSuspect(l.Slot.Partition, l.Slot.Key.Leaf())
		return s, true
	}
	view := l.Record.View(req.LastWriteWins, req.At.Time())
	s.Values = view.Count()
	for _, c := range l.Items {
		var b [17]byte
		b[0] = byte(c.Kind)
		binary.BigEndian.PutUint64(b[1:], c.Sum)
		binary.BigEndian.PutUint64(b[9:], c.Records)
		s.Digest ^= xxhash.Sum64(b[:])
		if n, known := c.Count(view.Cutoff); n > 0 || !known {
			s.Presence = s.With(c.Kind, known)
		}
	}
	if l.Record.HasPendingFor(l.Slot.Key) || (req.ConfirmAbsence && r.mayComeBack(l, s.Presence, req.At)) {
		s.Presence = s.Uncertain()
	}
	return s, !l.Record.Absent() || l.Items != nil
}

// mayComeBack reports whether a key of a linearizable bucket may lose its expiry or its tombstone to a write
// that only an unreachable replica has.
func (r *Replica) mayComeBack(l *storage.ListEntry, shown message.Presence, now kv.HLC) bool {
	return l.Record.HasUnrecordedExpiry(now) || (shown.IsAbsent() && r.isUnproven(l.Slot, &l.Record))
}
