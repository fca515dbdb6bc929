package message

import (
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Put is a request to write a value, or to delete one if Tombstone is set.
type Put struct {
	Options
	Key       kv.Key
	Tombstone bool
	// NoDefaultTTL exempts the write from the bucket's default TTL. The node that receives the client's request
	// applies that default, so this field is not sent over the network.
	NoDefaultTTL bool
	// IsCopy marks a sibling that a cluster has accepted before, which the limits on a key's siblings therefore do not refuse.
	// Each replica checks those limits against its own record, so concurrent writes can leave a key above them.
	IsCopy bool
	// Drains lets the write go on without space although it sets values, as a pop does when it rewrites a part of a list.
	// Only the coordinating replica sets it, and it is not encoded.
	Drains      bool
	Value       []byte
	ContentType string
	Meta        []kv.Meta // sorted by name
	// TTL is the value's time to live, from [MinTTL] to [MaxTTL] with millisecond precision, or zero for no
	// expiry. Unless Expires is set, it starts when the coordinating replica assigns the write's dot.
	TTL time.Duration
	// Expires is when the TTL runs out, in Unix milliseconds of hybrid time, or zero. Unless the client has chosen it, the
	// node that routes a leaderless write sets it, so that all its attempts expire together.
	Expires int64
	// Token is the causal context: it identifies the values that the client has seen, which the write
	// replaces. The zero Token replaces nothing.
	Token vclock.Token
	// Overwrite replaces all values that the coordinating replica finds, regardless of Token. If W is a strict majority, it
	// also replaces all that a majority has acknowledged.
	Overwrite bool
	WriteID   kv.WriteID
	// FirstAttempt promises that this write is not a retry: no earlier attempt with this WriteID can have
	// been applied. A busy key therefore accepts it even if it has forgotten IDs that are as old.
	FirstAttempt bool
	Condition    Condition
	// Ops, if not empty, makes the request a mutation: these operations are applied instead of Value.
	Ops          []Op
	Precondition Precondition // must hold for Ops to be applied
	// RenewsKey makes a mutation also set the expiry of the whole key, to TTL after the mutation's timestamp.
	// Otherwise a mutation's TTL is the bucket's default.
	RenewsKey bool

	// ReadSet is set if Ops are the writes of a procedure at the key's home. It is not sent over the network.
	ReadSet *ReadSet
}

// Condition is a precondition on the values of a key. The coordinating replica checks it after it has merged
// the records of a read quorum. Unless the bucket is linearizable, that makes races less likely but does not
// exclude them.
type Condition struct {
	IfMatch     []uint64 // the key's ETag must be one of these; nil for no condition
	IfMatchAny  bool     // the key must have a value (If-Match: *)
	IfNoneMatch []uint64 // the key's ETag must be none of these
	IfAbsent    bool     // the key must have no value (If-None-Match: *)
}

func (c Condition) encodeFlags() byte {
	var f byte
	set := func(bit byte, on bool) {
		if on {
			f |= bit
		}
	}
	set(conditionIfMatch, c.IfMatch != nil)
	set(conditionIfMatchAny, c.IfMatchAny)
	set(conditionIfNoneMatch, c.IfNoneMatch != nil)
	set(conditionIfAbsent, c.IfAbsent)
	return f
}

// IsZero reports whether c imposes no condition.
func (c Condition) IsZero() bool {
	return c.IfMatch == nil && !c.IfMatchAny && c.IfNoneMatch == nil && !c.IfAbsent
}

// DescribeFailure returns why c does not hold for a key with the given ETag, or "" if it holds.
func (c Condition) DescribeFailure(tag uint64, hasValue bool) string {
	switch {
	case c.IfMatchAny && !hasValue:
		return "If-Match: * requires a value, but the key has none"
	case c.IfMatch != nil && (!hasValue || !slices.Contains(c.IfMatch, tag)):
		return "the key's current ETag is not listed in If-Match"
	case c.IfAbsent && hasValue:
		return "If-None-Match: * requires that the key has no value, but it has one"
	case hasValue && slices.Contains(c.IfNoneMatch, tag):
		return "the key's current ETag is listed in If-None-Match"
	}
	return ""
}

// PutResult is the result of a successful [Put].
type PutResult struct {
	Token    vclock.Token
	Dot      vclock.Dot
	ETag     uint64
	Siblings int // the number of live values on the coordinating replica after the write
	Acked    []string
	Hinted   []string // the fallback nodes that acknowledged, each as "FALLBACK for REPLICA"
	WriteID  kv.WriteID
	Ops      []OpDone // the result of each operation of a mutation, in order
	Expiry   int64    // the key's expiry time after a mutation, in Unix milliseconds; 0 for never

	// Kinds lists the kinds of data (set, hash, ...) that the key held, if the mutation has a precondition. After a delete,
	// it lists the collections that remain.
	Kinds []kv.ItemKind
}

// Limits on the writes of clients. They never apply to repairs.
const (
	SiblingsWarn  = 25       // a key with this many siblings is logged and counted
	SiblingsMax   = 100      // a write that would exceed this many siblings is refused
	ObjectBytes   = 16 << 20 // the maximum total size of the live values of a key
	WriteIDWindow = 2 * time.Minute
	// WriteIDMemory is how long records remember write ids: twice the retry window, to allow for clock skew.
	WriteIDMemory = 2 * WriteIDWindow

	MinTTL = time.Second
	MaxTTL = 10 * 365 * 24 * time.Hour
)

// ApplyBucket returns p with the TTL and the conflict policy of its bucket. It refuses a value above the bucket's
// limits, and data that its links do not allow.
func (p Put) ApplyBucket(b *bucket.Entry) (Put, error) {
	size := len(p.Value)
	for i := range p.Ops {
		size = max(size, len(p.Ops[i].Value))
	}
	if b.MaxValue > 0 && size > b.MaxValue {
		return p, &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("the limit for a value is %d bytes in bucket %s, but this one has %d: split it across several keys, "+
				"or raise the bucket's max_value", b.MaxValue, p.Key.Bucket, size),
		}
	}
	if err := p.checkIndexLimits(b.Indexes()); err != nil {
		return p, err
	}
	if p.TTL == 0 && !p.Tombstone && !p.NoDefaultTTL {
		p.TTL = b.TTL
	}
	// A delete with a context that covers no value, such as that of an overtaken write, must remove nothing.
	hasContext := len(p.Token.Seen) > 0 || p.Tombstone && len(p.Token.Floor) > 0
	if b.Policy() == bucket.LWW && !hasContext && p.Condition.IsZero() {
		p.Overwrite = true
	}
	if b.IsLinked() {
		return p, p.CheckLinks(b.LinkMode())
	}
	return p, nil
}

// checkIndexLimits refuses a value that an index would have to skip.
func (p Put) checkIndexLimits(indexes []index.Definition) error {
	err := index.CheckLimits(indexes, p.Value)
	for i := 0; i < len(p.Ops) && err == nil; i++ {
		if op := &p.Ops[i]; op.Item.Kind == 0 {
			err = index.CheckLimits(indexes, op.Value)
		}
	}
	return err
}

// CheckLinks refuses a write whose data the bucket's links cannot replicate.
func (p Put) CheckLinks(mode bucket.LinkMode) error {
	expiry := bucket.ValueTTL.If(p.TTL != 0)
	if p.RenewsKey {
		expiry = bucket.KeyExpiry
	}
	return mode.CheckFeatures(p.Key.Bucket, bucket.FindFeatures(p.Ops)|expiry)
}

// PreReadCount returns the r for a read that the write depends on. That is normally a majority. If w is a
// per-zone quorum, it is w itself, so that a write with local_quorum needs no other zone.
func (p Put) PreReadCount() quorum.Count {
	if p.W.ByZone() {
		return p.W
	}
	return quorum.Quorum
}

// CheckHome rejects options that are unsafe in a linearizable bucket, because they would let two competing
// leaders of a key both complete a write. n is the cluster's default replication factor.
func (p Put) CheckHome(b *bucket.Entry, n int) error {
	if n = b.NOrDefault(n); p.N != n {
		return BadRequest("n=%d is not allowed: all keys of this bucket use n=%d because it has home=true: omit n", p.N, n)
	}
	if p.Sloppy || !p.W.Overlaps(p.W, p.N) || p.W.ByZone() {
		return BadRequest("w=%v: a bucket with home=true needs a strict majority of all replicas: use w=quorum or more, without sloppy", p.W)
	}
	return nil
}

// Validate rejects a write that could be stored but never decoded again. It also rejects a delete with
// If-Match: * and no context, which names no value and so would remove nothing.
func (p Put) Validate() error {
	if p.Tombstone && p.Condition.IfMatchAny && !p.Overwrite && len(p.Token.Seen) == 0 {
		return &kv.Error{
			Code: kv.CodeContextRequired, Outcome: kv.NotApplied,
			Message: "If-Match: * does not identify the values to delete: send the context of a read, or use overwrite to delete all values",
		}
	}
	if p.Tombstone && len(p.Value) > 0 {
		return BadRequest("a delete must not have a value")
	}
	if err := p.checkTTL(); err != nil {
		return err
	}
	if !isSortedMeta(p.Meta) || len(p.Meta) > maxListItems {
		return BadRequest("invalid metadata: send at most %d fields, sorted by name and without duplicates", maxListItems)
	}
	long := func(s string) bool { return len(s) > maxTextBytes }
	if long(p.ContentType) || slices.ContainsFunc(p.Meta, func(m kv.Meta) bool { return long(m.Name) || long(m.Value) }) {
		return BadRequest("the content type or a metadata name or value is too long: the limit is %d bytes", maxTextBytes)
	}
	return nil
}

// CheckExclusive rejects a w so low that several concurrent exclusive (set-if-absent) writes could all
// succeed.
func (p Put) CheckExclusive() error {
	exclusive := slices.ContainsFunc(p.Ops, func(op Op) bool { return op.Exclusive })
	if exclusive && p.Sloppy {
		return BadRequest("with sloppy=true, several concurrent writes with exclusive=true or If-None-Match: * could succeed: omit sloppy")
	}
	// Even with n=2, two zones may each have a local quorum of their own.
	if exclusive && (!p.W.Overlaps(p.W, p.N) || (p.W.IsLocal() && p.N > 1)) {
		return BadRequest("with w=%v and n=%d, several concurrent writes with exclusive=true or If-None-Match: * could succeed: use w=quorum",
			p.W, p.N)
	}
	return nil
}

// CheckSession rejects a w that a session cannot use. The defaults must have been filled in.
func (p Put) CheckSession() error {
	if p.Session != nil && !p.W.IsMajority(p.N) {
		return BadRequest("w=%v is not allowed in a session, whose writes need a majority of the n=%d replicas: use w=quorum", p.W, p.N)
	}
	return nil
}

func (p Put) checkTTL() error {
	switch {
	case p.TTL == 0:
	case p.Tombstone:
		return BadRequest("a delete cannot have a TTL: omit the TTL")
	case p.TTL < MinTTL || p.TTL > MaxTTL:
		return BadRequest("the TTL must be between %v and 10 years, not %v", MinTTL, p.TTL)
	}
	return nil
}

// isSortedMeta reports whether the fields are sorted by name, without duplicates.
func isSortedMeta(meta []kv.Meta) bool {
	for i := 1; i < len(meta); i++ {
		if kv.CompareMeta(meta[i-1], meta[i]) >= 0 {
			return false
		}
	}
	return true
}
