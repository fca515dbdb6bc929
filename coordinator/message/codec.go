package message

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// messageVersion is the first byte of every request between nodes. The handshake has agreed on the version, so any
// other value means corruption.
const messageVersion = 1

// Size limits for the fields of decoded messages. The transport limits the size of a whole message.
const (
	maxFenceBytes = 16 << 20
	maxBlobs      = 1 << 13 // large values per message; an atomic write of many hash fields can have thousands
	maxValueBytes = 1 << 28
	maxTextBytes  = 64 << 10
	maxListItems  = 1 << 10
	maxSiblings   = 1 << 16
)

// drains is set in the encoded durability for [StoreRequest.Drains]. Release 0.6 used the bit 0x40.
const drains = 0x20

// Append appends the encoding of r.
func (r StoreRequest) Append(dst []byte) []byte {
	dst = appendHeader(dst, r.Fence, r.Key)
	dst = binary.BigEndian.AppendUint64(dst, uint64(r.Target))
	if r.Drains {
		r.Durability |= drains
	}
	dst = appendDurability(dst, r.Durability, r.Session)
	dst = binary.AppendUvarint(dst, r.Reap)
	dst = wire.AppendBytes(dst, r.Record)
	dst = binary.AppendUvarint(dst, uint64(len(r.Blobs)))
	for _, b := range r.Blobs {
		dst = wire.AppendBytes(vclock.AppendDot(dst, b.Dot), b.Data)
	}
	return appendStoreExtra(dst, r.Extra)
}

// DecodeStoreRequest reads what [StoreRequest.Append] writes. Record and blobs
// share b's storage.
func DecodeStoreRequest(b []byte) (StoreRequest, error) {
	rd := wire.NewReader(b)
	var r StoreRequest
	r.Fence, r.Key = readHeader(rd)
	r.Target = kv.NodeID(rd.Uint64())
	r.Durability, r.Session = readDurability(rd, drains)
	r.Durability, r.Drains = r.Durability&^drains, r.Durability&drains != 0
	r.Reap = rd.Uvarint()
	r.Record = rd.Bytes(maxValueBytes)
	r.Blobs = wire.ReadList(rd, 10, maxBlobs, func() kv.Blob { return kv.Blob{Dot: vclock.ReadDot(rd), Data: rd.Bytes(maxValueBytes)} })
	r.Extra = readStoreExtra(rd)
	return r, rd.Finish("store request")
}

// Append appends the encoding of r.
func (r ValueRequest) Append(dst []byte) []byte {
	dst = appendHeader(dst, r.Fence, r.Key)
	dst = wire.AppendBool(dst, r.Fallback)
	dst = vclock.AppendDot(dst, r.Dot)
	dst = binary.AppendUvarint(dst, r.Length)
	return binary.BigEndian.AppendUint64(dst, r.Checksum)
}

// DecodeValueRequest reads what [ValueRequest.Append] writes.
func DecodeValueRequest(b []byte) (ValueRequest, error) {
	rd := wire.NewReader(b)
	var r ValueRequest
	r.Fence, r.Key = readHeader(rd)
	r.Fallback = rd.Bool()
	r.Dot = vclock.ReadDot(rd)
	r.Length, r.Checksum = rd.Uvarint(), rd.Uint64()
	return r, rd.Finish("value request")
}

// Append appends the encoding of r.
func (r ForwardRequest) Append(dst []byte) []byte {
	p := r.Put
	dst = appendHeader(dst, r.Fence, p.Key)
	dst = binary.BigEndian.AppendUint64(dst, uint64(r.FallbackFor))
	dst = wire.AppendBool(dst, r.IsFirstAttempt)
	dst = appendOptions(dst, p.Options)
	dst = wire.AppendBool(dst, p.Tombstone)
	dst = appendWriteFlags(dst, &p, r.Retry != nil)
	dst = append(dst, p.WriteID[:]...)
	dst = AppendCondition(dst, p.Condition)
	dst = appendToken(dst, p.Token)
	dst = wire.AppendString(dst, p.ContentType)
	dst = binary.AppendUvarint(dst, uint64(p.TTL))
	dst = appendOps(wire.AppendBytes(AppendMeta(dst, p.Meta), p.Value), r.Clock, p.Ops, p.Precondition)
	if len(p.Ops) > 0 || r.Retry != nil { // the clock is encoded already, or the put is for a home, which gets none
		r.Clock = 0
	}
	if r.Factors == 0 && r.Retry == nil && r.Clock == 0 {
		return dst
	}
	if len(p.Ops) == 0 {
		dst = append(binary.BigEndian.AppendUint64(dst, uint64(r.Clock)), 0) // the clock, and no operations
	}
	return r.Retry.appendTo(binary.BigEndian.AppendUint16(dst, uint16(r.Factors)))
}

// The flag bits of a forwarded write.
const (
	replacesAll      = 1 << iota // [Put.Overwrite]
	replacesAttempts             // the token's attempts follow the flags
	isFirstAttempt               // [Put.FirstAttempt], which a home does not need
	hasDeadline                  // [Put.Expires] follows the attempts
	renewsKey                    // [Put.RenewsKey]
	isCopy                       // [Put.IsCopy]
	firstUnknownWriteFlag
)

func appendWriteFlags(dst []byte, p *Put, toHome bool) []byte {
	var flags byte
	if p.Overwrite {
		flags = replacesAll
	}
	if p.FirstAttempt && !toHome {
		flags |= isFirstAttempt
	}
	if p.RenewsKey {
		flags |= renewsKey
	}
	if p.IsCopy {
		flags |= isCopy
	}
	at := len(dst)
	if dst = append(dst, flags); len(p.Token.Attempts) > 0 {
		dst[at] |= replacesAttempts
		dst = vclock.AppendAttempts(dst, p.Token.Attempts)
	}
	if p.Expires != 0 {
		dst[at] |= hasDeadline
		dst = binary.AppendVarint(dst, p.Expires)
	}
	return dst
}

// readWriteFlags reads the output of appendWriteFlags into p, except for the attempts of its token.
func readWriteFlags(rd *wire.Reader, p *Put) (attempts []vclock.Attempt) {
	flags := rd.Byte()
	rd.RejectIf(flags >= firstUnknownWriteFlag)
	p.Overwrite, p.FirstAttempt, p.RenewsKey = flags&replacesAll != 0, flags&isFirstAttempt != 0, flags&renewsKey != 0
	p.IsCopy = flags&isCopy != 0
	if flags&replacesAttempts != 0 {
		attempts = vclock.ReadAttempts(rd)
	}
	if flags&hasDeadline != 0 {
		p.Expires = rd.Varint()
		rd.RejectIf(p.Expires <= 0)
	}
	return attempts
}

// The flag bits of a [RetryInfo].
const (
	noRedirect = 1 << iota
	needsSpace
	hasTicket
	isOnlySender
	firstUnknownRetryFlag
)

func (t *RetryInfo) appendTo(dst []byte) []byte {
	if t == nil {
		return dst
	}
	var flags byte
	if t.NoRedirect {
		flags |= noRedirect
	}
	if t.NeedsSpace {
		flags |= needsSpace
	}
	if t.GetTicket() != nil {
		flags |= hasTicket
	}
	if t.IsOnlySender {
		flags |= isOnlySender
	}
	dst = append(append(wire.AppendBool(dst, t.MayHaveRun), flags), t.EndedBefore[:]...)
	if flags&hasTicket == 0 {
		return dst
	}
	return appendTicket(dst, &t.Ticket)
}

// appendTicket encodes each sequence number as its distance from the next higher one.
func appendTicket(dst []byte, t *kv.Ticket) []byte {
	dst = binary.AppendUvarint(append(dst, t.ID[:]...), t.ID.Sequence()-t.EndedBefore)
	dst = binary.AppendUvarint(dst, uint64(len(t.Open)))
	above := t.EndedBefore
	for _, sequence := range slices.Backward(t.Open) {
		dst, above = binary.AppendUvarint(dst, above-sequence), sequence
	}
	return dst
}

func readTicket(rd *wire.Reader) (t kv.Ticket) {
	t.ID = rd.Array16()
	distance := rd.Uvarint()
	rd.RejectIf(t.ID.IsZero() || distance > t.ID.Sequence())
	t.EndedBefore = t.ID.Sequence() - distance
	above := t.EndedBefore
	t.Open = wire.ReadList(rd, 1, kv.MaxTickets, func() uint64 {
		distance := rd.Uvarint()
		rd.RejectIf(distance == 0 || distance > above)
		above -= distance
		return above
	})
	slices.Reverse(t.Open)
	return t
}

func readRetryInfo(rd *wire.Reader) *RetryInfo {
	if rd.Err() != nil || rd.Len() == 0 {
		return nil
	}
	mayHaveRun, flags := rd.Bool(), rd.Byte()
	rd.RejectIf(flags >= firstUnknownRetryFlag || flags&(hasTicket|isOnlySender) == isOnlySender)
	t := &RetryInfo{MayHaveRun: mayHaveRun, NoRedirect: flags&noRedirect != 0, NeedsSpace: flags&needsSpace != 0, EndedBefore: rd.Array16()}
	if flags&hasTicket != 0 {
		t.Ticket, t.IsOnlySender = readTicket(rd), flags&isOnlySender != 0
	}
	return t
}

// AppendMeta appends the encoding of a value's metadata.
func AppendMeta(dst []byte, meta []kv.Meta) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(meta)))
	for _, m := range meta {
		dst = wire.AppendString(wire.AppendString(dst, m.Name), m.Value)
	}
	return dst
}

// ReadMeta reads what [AppendMeta] writes.
func ReadMeta(rd *wire.Reader) []kv.Meta {
	meta := wire.ReadList(rd, 2, maxListItems, func() kv.Meta {
		return kv.Meta{Name: rd.String(maxTextBytes), Value: rd.String(maxTextBytes)}
	})
	rd.RejectIf(!isSortedMeta(meta))
	return meta
}

// DecodeForwardRequest reads what [ForwardRequest.Append] writes. The value
// shares b's storage.
func DecodeForwardRequest(b []byte) (ForwardRequest, error) {
	rd := wire.NewReader(b)
	var r ForwardRequest
	p := &r.Put
	r.Fence, p.Key = readHeader(rd)
	r.FallbackFor = kv.NodeID(rd.Uint64())
	r.IsFirstAttempt = rd.Bool()
	p.Options = readOptions(rd)
	p.Tombstone = rd.Bool()
	attempts := readWriteFlags(rd, p)
	p.WriteID = rd.Array16()
	p.Condition = ReadCondition(rd)
	p.Token = readToken(rd)
	p.Token.Attempts = attempts
	p.ContentType = rd.String(maxTextBytes)
	p.TTL = time.Duration(rd.Uvarint())
	p.Meta = ReadMeta(rd)
	p.Value = rd.Bytes(maxValueBytes)
	r.Clock, p.Ops, p.Precondition = readOps(rd)
	if rd.Len() > 0 {
		r.Factors = bucket.Factors(rd.Uint16())
		r.Retry = readRetryInfo(rd)
	}
	rd.RejectIf(p.Tombstone && (len(p.Value) > 0 || p.TTL != 0) || p.TTL < 0 || p.TTL > MaxTTL)
	rd.RejectIf(p.RenewsKey && (p.TTL == 0 || len(p.Ops) == 0))
	rd.RejectIf(r.Retry != nil && (p.FirstAttempt || (r.Clock != 0 && len(p.Ops) == 0)))
	return r, rd.Finish("forwarded write")
}

// Append appends the encoding of d.
func (d PutResult) Append(dst []byte) []byte {
	dst = appendToken(dst, d.Token)
	dst = vclock.AppendDot(dst, d.Dot)
	dst = binary.BigEndian.AppendUint64(dst, d.ETag)
	dst = binary.AppendUvarint(dst, uint64(d.Siblings))
	dst = append(dst, d.WriteID[:]...)
	return AppendOpResults(appendStrings(appendStrings(dst, d.Acked), d.Hinted), d)
}

// DecodePutResult reads what [PutResult.Append] writes.
func DecodePutResult(b []byte) (PutResult, error) {
	rd := wire.NewReader(b)
	d := PutResult{Token: readToken(rd), Dot: readAnyDot(rd), ETag: rd.Uint64(), Siblings: rd.Count(0, maxSiblings)}
	d.WriteID = rd.Array16()
	d.Acked, d.Hinted = readStrings(rd), readStrings(rd)
	ReadOpResults(rd, &d)
	return d, rd.Finish("reply to a forwarded write")
}

// readAnyDot is like [vclock.ReadDot] but accepts the zero dot. The result of a mutation carries the zero
// dot, because a mutation writes any number of records, each with its own dot.
func readAnyDot(rd *wire.Reader) vclock.Dot {
	d := vclock.Dot{Actor: vclock.Actor(rd.Uint64()), Counter: rd.Uvarint()}
	rd.RejectIf((d.Actor == 0) != (d.Counter == 0))
	return d
}

// appendHeader appends the fields with which every request for a key begins.
func appendHeader(dst []byte, f Fence, key kv.Key) []byte {
	return kv.AppendKey(AppendFence(dst, f), key)
}

func readHeader(rd *wire.Reader) (Fence, kv.Key) {
	f := ReadFence(rd)
	return f, kv.ReadKey(rd)
}

func appendOptions(dst []byte, o Options) []byte {
	dst = quorum.AppendCount(quorum.AppendCount(append(dst, byte(o.N)), o.R), o.W)
	dst = wire.AppendBool(dst, o.Sloppy)
	dst = binary.AppendUvarint(dst, uint64(o.Timeout))
	return append(appendDurability(dst, o.Durability, o.Session), byte(o.Hedge))
}

func readOptions(rd *wire.Reader) Options {
	o := Options{N: readN(rd), R: quorum.ReadCount(rd), W: quorum.ReadCount(rd), Sloppy: rd.Bool(), Timeout: time.Duration(rd.Uvarint())}
	o.Durability, o.Session = readDurability(rd, 0)
	o.Hedge = Hedge(rd.Byte())
	rd.RejectIf(o.Hedge > HedgeAll || o.Timeout < 0)
	return o
}

func readN(rd *wire.Reader) int {
	n := int(rd.Byte())
	rd.RejectIf(n < 1 || n > kv.MaxN)
	return n
}

// Flag bits in the first byte of an encoded [Condition]. A list of ETags can be present but empty, and then
// no value matches it.
const (
	conditionIfMatch = 1 << iota
	conditionIfMatchAny
	conditionIfNoneMatch
	conditionIfAbsent
	conditionFlags = 1<<iota - 1
)

// AppendCondition appends the encoding of c.
func AppendCondition(dst []byte, c Condition) []byte {
	dst = append(dst, c.encodeFlags())
	if c.IfMatch != nil {
		dst = appendTags(dst, c.IfMatch)
	}
	if c.IfNoneMatch != nil {
		dst = appendTags(dst, c.IfNoneMatch)
	}
	return dst
}

// ReadCondition reads what [AppendCondition] writes.
func ReadCondition(rd *wire.Reader) Condition {
	f := rd.Byte()
	rd.RejectIf(f > conditionFlags)
	c := Condition{IfMatchAny: f&conditionIfMatchAny != 0, IfAbsent: f&conditionIfAbsent != 0}
	if f&conditionIfMatch != 0 {
		c.IfMatch = readTags(rd)
	}
	if f&conditionIfNoneMatch != 0 {
		c.IfNoneMatch = readTags(rd)
	}
	return c
}

func appendTags(dst []byte, tags []uint64) []byte {
	return wire.AppendUint64s(dst, tags)
}

// readTags reads a list of ETags. The result is never nil, because a nil list means that there is no condition.
func readTags(rd *wire.Reader) []uint64 {
	if tags := wire.ReadUint64s[uint64](rd, maxListItems); tags != nil {
		return tags
	}
	return []uint64{}
}

func appendToken(dst []byte, t vclock.Token) []byte {
	return binary.AppendUvarint(vclock.AppendClock(vclock.AppendClock(dst, t.Seen), t.Floor), t.Reap)
}

func readToken(rd *wire.Reader) vclock.Token {
	return vclock.Token{Seen: vclock.ReadClock(rd), Floor: vclock.ReadClock(rd), Reap: rd.Uvarint()}
}

func appendStrings(dst []byte, list []string) []byte {
	return wire.AppendList(dst, list, wire.AppendString)
}

func readStrings(rd *wire.Reader) []string {
	return wire.ReadList(rd, 1, maxListItems, func() string { return rd.String(maxTextBytes) })
}

// AppendFence appends the message version and f, which identifies the sender's cluster view. Every request
// that depends on the view begins with them.
func AppendFence(dst []byte, f Fence) []byte {
	dst = binary.BigEndian.AppendUint64(append(dst, messageVersion), f.Digest)
	return wire.AppendBytes(dst, f.Full)
}

// ReadFence reads what [AppendFence] writes.
func ReadFence(rd *wire.Reader) Fence {
	rd.Version(messageVersion)
	return Fence{Digest: rd.Uint64(), Full: rd.Bytes(maxFenceBytes)}
}

// Append appends the encoding of r.
func (r RunRequest) Append(dst []byte) []byte {
	dst = appendHeader(dst, r.Fence, r.Procedure.Key)
	dst = appendOptions(binary.BigEndian.AppendUint64(dst, uint64(r.Clock)), r.Procedure.Options)
	dst = r.Retry.appendTo(append(wire.AppendBytes(dst, r.Procedure.Body), r.Procedure.ID[:]...))
	if r.Retry != nil {
		dst = append(dst, byte(r.Mode))
		if r.Origin != 0 {
			dst = binary.BigEndian.AppendUint64(dst, uint64(r.Origin))
		}
		if factors := r.Procedure.Factors; r.Origin != 0 && factors != 0 {
			dst = binary.BigEndian.AppendUint16(dst, uint16(factors))
		}
	}
	return dst
}

// DecodeRunRequest reads what [RunRequest.Append] writes. The body shares b's storage.
func DecodeRunRequest(b []byte) (RunRequest, error) {
	rd := wire.NewReader(b)
	var r RunRequest
	r.Fence, r.Procedure.Key = readHeader(rd)
	r.Clock, r.Procedure.Options = kv.HLC(rd.Uint64()), readOptions(rd)
	r.Procedure.Body, r.Procedure.ID = rd.Bytes(maxValueBytes), rd.Array16()
	if r.Retry = readRetryInfo(rd); r.Retry != nil {
		r.Mode = RunMode(rd.Byte())
	}
	if rd.Len() > 0 {
		r.Origin = kv.NodeID(rd.Uint64())
	}
	if r.Origin != 0 && rd.Len() > 0 {
		r.Procedure.Factors = bucket.Factors(rd.Uint16())
	}
	return r, rd.FinishExtensible("run request")
}

// Append appends the encoding of r.
func (r DepositRequest) Append(dst []byte) []byte {
	return wire.AppendBytes(append(dst, r.ID[:]...), r.Reply)
}

// DecodeDepositRequest reads what [DepositRequest.Append] writes. The reply shares b's storage.
func DecodeDepositRequest(b []byte) (DepositRequest, error) {
	rd := wire.NewReader(b)
	r := DepositRequest{ID: rd.Array16(), Reply: rd.Bytes(maxValueBytes)}
	return r, rd.FinishExtensible("deposit request")
}
