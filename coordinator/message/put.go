package message

import (
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Put asks to write a value, or to delete where Tombstone is set.
type Put struct {
	Options
	Key         kv.Key
	Tombstone   bool
	Value       []byte
	ContentType string
	Meta        []kv.Meta // sorted by name
	// TTL is how long the value is shown, from when the coordinating replica
	// gives its dot, by that replica's clock: [MinTTL] to [MaxTTL], to the
	// millisecond. Zero: for ever.
	TTL time.Duration
	// Token is what the client has seen; the zero Token replaces nothing.
	Token vclock.Token
	// Overwrite replaces all that the coordinating replica holds, in place of
	// what the token has seen.
	Overwrite bool
	WriteID   kv.WriteID
	// First says that no earlier attempt under the write id can have been applied. The write then need not spare values
	// that are newer than the id, which matters if the client's clock is behind.
	First     bool
	Condition Condition
	// Ops, if there are any, are done instead: see [coordinator.Coordinator.Edit].
	Ops     []Op
	Premise Premise // of the operations

	// Seen and OpenedSums are set only by the coordinator, for the changes of a program, and are not sent.
	Seen       *Seen
	OpenedSums []ItemSum // the sums of the items when the program began
}

// Condition is a precondition on the values of a key. It is checked against a read quorum merged into the coordinating
// replica. Without homes, that narrows races but does not exclude them.
type Condition struct {
	IfMatch     []uint64 // one of these ETags; nil: no condition
	IfMatchAny  bool     // any value: If-Match: *
	IfNoneMatch []uint64 // none of these ETags
	IfAbsent    bool     // no value: If-None-Match: *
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

// IsZero reports whether nothing is asked.
func (c Condition) IsZero() bool {
	return c.IfMatch == nil && !c.IfMatchAny && c.IfNoneMatch == nil && !c.IfAbsent
}

// PutDone is the result of a successful [Put].
type PutDone struct {
	Token    vclock.Token
	Dot      vclock.Dot
	ETag     uint64
	Siblings int // live values after the write, at the coordinating replica
	Acked    []string
	Hinted   []string // each as "FALLBACK for REPLICA"
	WriteID  kv.WriteID
	Ops      []OpDone // of the operations, in their order
	Ends     int64    // of operations: when the key ends after them, in Unix milliseconds; 0: never

	Kinds []kv.ItemKind // of operations with a premise: see [write.Edited]
}

// Limits on what client writes may make of one key. Repair is never limited.
const (
	SiblingsWarn  = 25       // logged and counted from here
	SiblingsMax   = 100      // writes that would add one more are refused
	ObjectBytes   = 16 << 20 // all live values of a key together
	WriteIDWindow = 2 * time.Minute
	// WriteIDMemory is how long records remember ids: the window, and again as
	// much for clocks that differ.
	WriteIDMemory = 2 * WriteIDWindow

	MinTTL = time.Second
	MaxTTL = 10 * 365 * 24 * time.Hour
)

// ApplyBucket returns p with the TTL and the conflict policy of its bucket. It refuses a value above the bucket's
// limit.
func (p Put) ApplyBucket(b *bucket.Entry) (Put, error) {
	size := len(p.Value)
	for i := range p.Ops {
		size = max(size, len(p.Ops[i].Value))
	}
	if b.MaxValue > 0 && size > b.MaxValue {
		return p, &kv.Error{
			Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
			Message: fmt.Sprintf("a value has at most %d bytes in bucket %s, this one has %d: part it over several keys, "+
				"or raise max_value of the bucket", b.MaxValue, p.Key.Bucket, size),
		}
	}
	if p.TTL == 0 && !p.Tombstone {
		p.TTL = b.TTL
	}
	if b.Policy() == bucket.LWW && len(p.Token.Seen) == 0 && p.Condition.IsZero() {
		p.Overwrite = true
	}
	return p, nil
}

// PreReadCount returns the count for a read that the write depends on. That is a quorum, or w itself if w counts by
// zones, so that a local quorum needs no other zone.
func (p Put) PreReadCount() quorum.Count {
	if p.W.ByZone() {
		return p.W
	}
	return quorum.Quorum
}

// CheckHome refuses options with which two homes could both complete a write.
func (p Put) CheckHome(b *bucket.Entry, n int) error {
	if n = b.Wide(n); p.N != n {
		return BadRequest("n=%d: a bucket with homes has one n for all keys, and here that is %d: leave n out", p.N, n)
	}
	if p.Sloppy || !p.W.Overlaps(p.W, p.N) || p.W.ByZone() {
		return BadRequest("w=%v: in a bucket with homes a quorum stores each write: leave w out, or ask for more, and without sloppy", p.W)
	}
	return nil
}

// Validate refuses a write that could be stored but never decoded again. It also refuses a delete that would remove
// nothing, since If-Match: * names no value.
func (p Put) Validate() error {
	if p.Tombstone && p.Condition.IfMatchAny && !p.Overwrite && len(p.Token.Seen) == 0 {
		return &kv.Error{
			Code: kv.CodeContextRequired, Outcome: kv.NotApplied,
			Message: "If-Match: * does not say what is to be deleted: send the context of a read, name the value by its tag, " +
				"or overwrite whatever is there",
		}
	}
	if p.Tombstone && len(p.Value) > 0 {
		return BadRequest("a delete carries no value")
	}
	if err := p.checkTTL(); err != nil {
		return err
	}
	if !isSortedMeta(p.Meta) || len(p.Meta) > maxListItems {
		return BadRequest("metadata: give at most %d fields, sorted by name, each name once", maxListItems)
	}
	long := func(s string) bool { return len(s) > maxTextBytes }
	if long(p.ContentType) || slices.ContainsFunc(p.Meta, func(m kv.Meta) bool { return long(m.Name) || long(m.Value) }) {
		return BadRequest("a content type, and a name or value of metadata, has at most %d bytes", maxTextBytes)
	}
	return nil
}

// CheckExclusive refuses a w with which several exclusive writes could all succeed.
func (p Put) CheckExclusive() error {
	exclusive := slices.ContainsFunc(p.Ops, func(op Op) bool { return op.Exclusive })
	if exclusive && !p.W.Overlaps(p.W, p.N) {
		return BadRequest("with w=%v and n=%d several writers at once could succeed, and exclusive=true asks for one: use w=quorum", p.W, p.N)
	}
	return nil
}

func (p Put) checkTTL() error {
	switch {
	case p.TTL == 0:
	case p.Tombstone:
		return BadRequest("a delete does not expire: give a time to live to values only")
	case p.TTL < MinTTL || p.TTL > MaxTTL:
		return BadRequest("a time to live is %v to 10 years, not %v", MinTTL, p.TTL)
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
