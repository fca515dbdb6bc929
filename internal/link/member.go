package link

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"runtime"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// This file has the calls within a cluster, which a sender or a receiver makes to reach a majority.

type operation uint8

const (
	opNumbers operation = iota // raise and return the heartbeat numbers
	opCompare                  // compare offers with the stored records
	opRead                     // the same for an in-sync replica, which also returns the records that differ
	opStore                    // merge records
	opStage                    // keep values for a later opStore
	opConfirm                  // only return the incarnation
	opConsult                  // ask a first sender whether it has delivered records
)

// MemberRequest is a call to a node of the same cluster.
type MemberRequest struct {
	Fence message.Fence

	op     operation
	bucket string
	link   bucket.LinkID

	numbers   numbers
	heartbeat Heartbeat // the peer's heartbeat that has caused the call, if any
	offers    []Offer
	reaps     []uint64 // for opRead, the caller's reap number for each offer; for opConsult, its ticket
	parcels   []kv.Parcel
	values    []Value
	resyncs   uint64 // only for opConsult
}

// MemberReply is the reply to a [MemberRequest].
type MemberReply struct { //nolint:recvcheck // package peer encodes replies by value
	numbers numbers
	results []Result
	failure string // why the first failed record has failed, or why the numbers may be too low

	incarnation uint64 // from before the call was served
}

// Append appends the encoding of r.
func (r *MemberRequest) Append(dst []byte) []byte {
	dst = append(message.AppendFence(dst, r.Fence), messageVersion, byte(r.op))
	dst = binary.BigEndian.AppendUint64(wire.AppendString(dst, r.bucket), uint64(r.link))
	dst = appendHeartbeat(r.numbers.appendTo(dst), r.heartbeat)
	dst = wire.AppendUint64s(wire.AppendList(dst, r.offers, appendOffer), r.reaps)
	dst = wire.AppendList(wire.AppendList(dst, r.parcels, appendParcel), r.values, appendValue)
	if r.op == opConsult {
		dst = binary.AppendUvarint(dst, r.resyncs)
	}
	return dst
}

// DecodeMemberRequest is the inverse of [MemberRequest.Append]. The request shares memory with b.
func DecodeMemberRequest(b []byte) (*MemberRequest, error) {
	rd := wire.NewReader(b)
	fence := message.ReadFence(rd)
	rd.Version(messageVersion)
	r := &MemberRequest{
		Fence: fence, op: operation(rd.Byte()), bucket: rd.String(kv.MaxBucketBytes), link: bucket.LinkID(rd.Uint64()),
		numbers: readNumbers(rd), heartbeat: readHeartbeat(rd), offers: readOffers(rd), reaps: wire.ReadUint64s[uint64](rd, MaxRecords),
		parcels: readParcels(rd), values: readValues(rd),
	}
	if r.op == opConsult {
		r.resyncs = rd.Uvarint()
	}
	rd.RejectIf(r.op > opConsult || ((r.op == opRead || r.op == opConsult) && len(r.reaps) != len(r.offers)))
	return r, rd.Finish("link request")
}

// Append appends the encoding of r.
func (r MemberReply) Append(dst []byte) []byte {
	dst = appendText(wire.AppendList(r.numbers.appendTo(dst), r.results, appendResult), r.failure)
	return binary.BigEndian.AppendUint64(dst, r.incarnation)
}

// DecodeMemberReply is the inverse of [MemberReply.Append].
func DecodeMemberReply(b []byte) (MemberReply, error) {
	rd := wire.NewReader(b)
	r := MemberReply{numbers: readNumbers(rd), results: readResults(rd), failure: rd.String(maxTextBytes), incarnation: rd.Uint64()}
	return r, rd.Finish("link reply")
}

// yieldEvery is the number of records after which a batch lets client requests run.
const yieldEvery = 64

func (r *MemberReply) addResult(result Result, err error) {
	if err != nil {
		result, r.failure = Result{}, cmp.Or(r.failure, err.Error())
	}
	if r.results = append(r.results, result); len(r.results)%yieldEvery == 0 {
		runtime.Gosched()
	}
}

// ServeMember serves a call from a node of this cluster.
func (s *Service) ServeMember(ctx context.Context, req *MemberRequest) (MemberReply, error) {
	incarnation := s.cfg.Incarnation()
	reply, err := s.performOperation(ctx, req)
	reply.incarnation = incarnation
	return reply, err
}

func (s *Service) performOperation(ctx context.Context, req *MemberRequest) (reply MemberReply, err error) {
	l, err := s.findActive(req.bucket, req.link)
	view := s.cfg.View()
	switch {
	case err != nil:
		return reply, err
	case view.Digest() != req.Fence.Digest:
		return reply, &message.StaleViewError{View: view}
	case req.op == opConfirm:
		return reply, nil
	case req.op == opNumbers:
		return l.serveNumbers(ctx, req)
	case req.op == opConsult:
		return l.serveConsult(view, req), nil
	case req.op == opRead:
		return s.readRecords(req), nil
	case req.op == opStage:
		for _, v := range req.values {
			reply.addResult(Result{Outcome: Held}, s.staged.addValue(v))
		}
		return reply, nil
	case req.op == opStore:
		reply = s.storeRecords(ctx, req)
	default:
		reply = s.compareOffers(view, req.offers)
	}
	// A merged record is readable before its sync. The sender must not rely on one that a power cut can take back.
	return reply, s.cfg.Store.Sync(ctx)
}

func findSlot(view ring.View, key kv.Key) kv.Slot {
	return kv.Slot{Partition: uint16(view.Partition(key.Hash())), Key: key}
}

// compareOffers treats a missing key like any other difference, even for a tombstone: a replica that is down may hold the value.
func (s *Service) compareOffers(view ring.View, offers []Offer) (reply MemberReply) {
	for _, o := range offers {
		slot := findSlot(view, o.Key)
		result := Result{Outcome: Differs, Ticket: s.cfg.Replica.StoredReapNumber(slot.Partition)}
		// A damaged record differs, so that the merge can replace it.
		if r, err := s.cfg.Store.Get(slot); err == nil && !r.Absent() && DigestRecord(o.Key, r) == o.Digest {
			result.Outcome = Held
		}
		reply.addResult(result, nil)
	}
	return reply
}

var errReplyFull = errors.New("too many of the records differ for one reply")

func (s *Service) readRecords(req *MemberRequest) (reply MemberReply) {
	size := 0
	for i, o := range req.offers {
		got, err := s.fetchInSync(message.FetchRequest{Fence: req.Fence, Key: o.Key, Reap: req.reaps[i]})
		result := Result{Outcome: Held, Ticket: got.Reap}
		switch {
		case err != nil, got.Record.Absent(), DigestRecord(o.Key, got.Record) == o.Digest:
		case size > batchBytes:
			err = errReplyFull
		default:
			result.Outcome, result.Record = Differs, kv.AppendRecord(nil, got.Record)
			size += len(result.Record)
		}
		reply.addResult(result, err)
	}
	return reply
}

// fetchInSync fails on a replica that has lost data, because it may have forgotten the tombstone that a majority read must find.
func (s *Service) fetchInSync(req message.FetchRequest) (message.FetchReply, error) {
	got, err := s.cfg.Replica.Fetch(req)
	got.InSync = got.InSync && s.cfg.CheckLoss(req.Key.Bucket) == nil // rule lost-majority
	if err == nil && !got.InSync {                                    // rule in-sync
		err = quorum.ErrNotInSync
	}
	return got, err
}

// storeRecords merges records as a repair does, so no quota or limit of clients applies. The replica refuses a record whose
// ticket is below its reap number.
func (s *Service) storeRecords(ctx context.Context, req *MemberRequest) (reply MemberReply) {
	attached := indexValues(req.values)
	findValue := func(_ context.Context, key kv.Key, v kv.Version) ([]byte, error) {
		if data, ok := attached[valueID{key, v.Dot}]; ok {
			return data, nil
		}
		return s.staged.findValue(key, v)
	}
	for i, err := range s.cfg.Replica.MergeParcels(ctx, req.Fence.Digest, req.parcels, findValue) { // rules ticket, store-tombstones
		if reply.addResult(Result{Outcome: Held}, err); err == nil {
			s.staged.dropKey(req.parcels[i].Key)
		}
	}
	return reply
}
