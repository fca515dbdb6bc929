package link

import (
	"encoding/binary"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// This file has the messages between clusters. Clusters are upgraded independently, so a changed format needs a new version.

const messageVersion = 1

// Limits on messages.
const (
	// MaxRequestBytes leaves room for the largest value, and lets the request fit into one call between nodes.
	MaxRequestBytes = 24 << 20
	// MaxReplyBytes is far above any reply.
	MaxReplyBytes = 1 << 20
	// MaxRecords limits the offers or records of one request.
	MaxRecords = 1024

	maxValueBytes = 16 << 20
	maxValues     = MaxRequestBytes / kv.InlineLimit
	maxAddresses  = 64
	maxTextBytes  = 1 << 10
)

// Request is the body of a call to a peer. The call's method decides which of the last four fields it carries.
type Request struct {
	Link bucket.LinkID
	// To is the ID of the peer. Both clusters know the link's ID, so an address that leads back to the sender's cluster would
	// otherwise acknowledge everything.
	To [16]byte

	Heartbeat Heartbeat
	Offers    []Offer
	Parcels   []kv.Parcel // the field Reap holds the ticket
	Values    []Value     // without Parcels, the replicas keep these for a later request
}

// Heartbeat carries a cluster's heartbeat number, and the progress of the node that sends it.
type Heartbeat struct {
	mark mark
	Node kv.NodeID
	Lag  time.Duration
}

// Offer names a version of a record.
type Offer struct {
	Key    kv.Key
	Digest uint64 // see [DigestRecord]
}

// Value is a large value, which is stored outside its record.
type Value struct {
	Key  kv.Key
	Dot  vclock.Dot
	Data []byte
}

// Reply is the body of a peer's response.
type Reply struct {
	// These fields reply to a heartbeat.
	heard        mark // the highest heartbeat number that the peer has stored
	Clock        kv.HLC
	IsRolledBack bool // the peer has detected its own rollback
	Addresses    []string

	// These fields reply to offers and records.
	Results []Result
	Failure string // why the first failed record has failed
}

// Outcome says what a cluster or a replica has done with one offer or record.
type Outcome uint8

// The outcomes. Their numbers are part of the messages.
const (
	Failed  Outcome = iota
	Held            // this version is on disk
	Differs         // there is another version, or none
)

// Result is the reply to one offer or record.
type Result struct {
	Outcome Outcome
	Ticket  uint64 // the partition's reap number
	Record  []byte // only within a cluster: a replica's record, if it differs
}

// Encode returns the body of a call with the given method.
func (r *Request) Encode(m Method) []byte {
	dst := append(binary.BigEndian.AppendUint64([]byte{messageVersion}, uint64(r.Link)), r.To[:]...)
	switch m {
	case MethodHeartbeat:
		return appendHeartbeat(dst, r.Heartbeat)
	case MethodOffer:
		return wire.AppendList(dst, r.Offers, appendOffer)
	default:
		return wire.AppendList(wire.AppendList(dst, r.Parcels, appendParcel), r.Values, appendValue)
	}
}

// DecodeRequest is the inverse of [Request.Encode]. The request shares memory with b.
func DecodeRequest(m Method, b []byte) (*Request, error) {
	if len(b) > MaxRequestBytes {
		return nil, wire.ErrTooLarge
	}
	rd := wire.NewReader(b)
	rd.Version(messageVersion)
	r := &Request{Link: bucket.LinkID(rd.Uint64()), To: rd.Array16()}
	switch m {
	case MethodHeartbeat:
		r.Heartbeat = readHeartbeat(rd)
	case MethodOffer:
		r.Offers = readOffers(rd)
	case MethodMerge:
		r.Parcels, r.Values = readParcels(rd), readValues(rd)
	default:
		rd.Fail(wire.ErrBadValue)
	}
	return r, rd.Finish(string(m))
}

// Append appends the encoding of r.
func (r Reply) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(r.heard.appendTo(append(dst, messageVersion)), uint64(r.Clock))
	dst = wire.AppendList(wire.AppendBool(dst, r.IsRolledBack), r.Addresses[:min(len(r.Addresses), maxAddresses)], appendText)
	return appendText(wire.AppendList(dst, r.Results, appendResult), r.Failure)
}

// DecodeReply is the inverse of [Reply.Append].
func DecodeReply(b []byte) (Reply, error) {
	rd := wire.NewReader(b)
	rd.Version(messageVersion)
	r := Reply{
		heard: readMark(rd), Clock: kv.HLC(rd.Uvarint()), IsRolledBack: rd.Bool(), Addresses: readAddresses(rd),
		Results: readResults(rd), Failure: rd.String(maxTextBytes),
	}
	return r, rd.FinishExtensible("the peer's reply")
}

func appendText(dst []byte, s string) []byte {
	return wire.AppendString(dst, s[:min(len(s), maxTextBytes)])
}

func readAddresses(rd *wire.Reader) []string {
	return wire.ReadList(rd, 1, maxAddresses, func() string { return rd.String(maxTextBytes) })
}

func appendHeartbeat(dst []byte, h Heartbeat) []byte {
	return binary.AppendVarint(binary.AppendUvarint(h.mark.appendTo(dst), uint64(h.Node)), int64(h.Lag))
}

func readHeartbeat(rd *wire.Reader) Heartbeat {
	return Heartbeat{mark: readMark(rd), Node: kv.NodeID(rd.Uvarint()), Lag: time.Duration(rd.Varint())}
}

func appendOffer(dst []byte, o Offer) []byte {
	return binary.BigEndian.AppendUint64(kv.AppendKey(dst, o.Key), o.Digest)
}

func readOffers(rd *wire.Reader) []Offer {
	return wire.ReadList(rd, 1, MaxRecords, func() Offer { return Offer{Key: kv.ReadKey(rd), Digest: rd.Uint64()} })
}

func appendParcel(dst []byte, p kv.Parcel) []byte {
	return wire.AppendBytes(binary.AppendUvarint(kv.AppendKey(dst, p.Key), p.Reap), p.Record)
}

func readParcels(rd *wire.Reader) []kv.Parcel {
	return wire.ReadList(rd, 1, MaxRecords, func() kv.Parcel {
		return kv.Parcel{Key: kv.ReadKey(rd), Reap: rd.Uvarint(), Record: rd.Bytes(MaxRequestBytes)}
	})
}

func appendValue(dst []byte, v Value) []byte {
	return wire.AppendBytes(vclock.AppendDot(kv.AppendKey(dst, v.Key), v.Dot), v.Data)
}

func readValues(rd *wire.Reader) []Value {
	return wire.ReadList(rd, 1, maxValues, func() Value {
		return Value{Key: kv.ReadKey(rd), Dot: vclock.ReadDot(rd), Data: rd.Bytes(maxValueBytes)}
	})
}

func appendResult(dst []byte, r Result) []byte {
	return wire.AppendBytes(binary.AppendUvarint(append(dst, byte(r.Outcome)), r.Ticket), r.Record)
}

func readResults(rd *wire.Reader) []Result {
	return wire.ReadList(rd, 1, MaxRecords, func() Result {
		r := Result{Outcome: Outcome(rd.Byte()), Ticket: rd.Uvarint(), Record: rd.Bytes(MaxRequestBytes)}
		rd.RejectIf(r.Outcome > Differs)
		return r
	})
}
