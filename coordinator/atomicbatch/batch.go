// Package atomicbatch reads or changes the values of several keys of one group atomically, for the HTTP API.
//
// A batch is a procedure at the group's home, so it shares the lock, the log record and the stored replies with Redis
// commands. [Sender] starts it on any node, and [Runner] runs it at the home.
//
// Invariants: a batch sees one committed state, and stores all its writes or none. The reply to a batch of writes is stored
// even if a condition fails, so all attempts with one write ID get the same result.
package atomicbatch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Verb is the operation of a [Request]. Its values are sent between nodes.
type Verb uint8

// A batch consists either of gets, or of the other operations.
const (
	Get    Verb = iota
	Check       // only tests the condition
	Put         // replaces all values
	Delete      // removes all values
	Patch       // applies Value to the key's document, as a JSON merge patch
)

// Request is the part of a batch that concerns one key.
type Request struct {
	Verb      Verb
	Key       kv.Key
	Condition coordinator.Condition
	Create    bool // a patch treats a missing value as an empty object

	// The remaining fields describe the value of a put. A patch has only Value.
	Value       []byte
	ContentType string
	Meta        []kv.Meta // sorted by name
	TTL         time.Duration
}

// deletesKey reports whether r is a delete without a condition. Its sender expects the whole key to be gone, so it fails like a false
// condition if the key has a collection, which a batch cannot remove.
func (r *Request) deletesKey() bool { return r.Verb == Delete && r.Condition.IsZero() }

// Batch holds 1 to [coordinator.MaxOps] requests.
type Batch struct {
	Options      coordinator.Options
	Requests     []Request
	WriteID      kv.WriteID
	FirstAttempt bool // see [coordinator.Put]
	Patches      PatchOptions
}

// Sender starts batches. It is safe for concurrent use.
type Sender struct{ Coordinator *coordinator.Coordinator }

// Send runs a batch at the home of its keys. For a batch of gets, it returns the result of each. For
// [PatchOptions.ReturnsDocument] it returns the patched document, unless an earlier attempt has stored that. The error is a [kv.Error].
func (s Sender) Send(ctx context.Context, b Batch) ([]coordinator.GetResult, error) {
	c, seen := s.Coordinator, make(map[kv.Key]bool, len(b.Requests))
	for i := range b.Requests {
		r := &b.Requests[i]
		if err := cmp.Or(r.checkPlace(&b.Requests[0], seen), r.checkBucket(c, b.Options), r.checkPatch(c)); err != nil {
			return nil, b.blameRequest(err, i)
		}
		seen[r.Key] = true
	}
	requests := encodeRequests(b.Requests)
	p := coordinator.Procedure{Options: b.Options, Key: b.Requests[0].Key.Log(), Body: b.appendPatchOptions(requests)}
	// Reads take no write ID, because only a reply without one may be larger than a record.
	if b.Requests[0].Verb == Get {
		reply, err := c.Run(ctx, p)
		if err != nil {
			return nil, message.WithoutOutcome(err)
		}
		return decodeResults(reply, len(b.Requests))
	}
	p.ID, p.FirstAttempt = b.WriteID, b.FirstAttempt
	reply, err := c.Run(ctx, p)
	if err != nil {
		return nil, err
	}
	v, document, ok := decodeVerdict(reply, len(b.Requests))
	if !ok || v.checksum != kv.Checksum(requests) {
		return nil, errIDReused
	}
	if err := b.explainVerdict(v); err != nil || len(document) == 0 {
		return nil, err
	}
	return decodeResults(document, 1)
}

var errIDReused = &kv.Error{
	Code: kv.CodeWriteIDReused, Outcome: kv.NotApplied,
	Message: "the write id was already used for another request: use a new id for a new request",
}

// blameRequest is [BlameRequest], except for the batch of a PATCH, whose client knows of no list of requests.
func (b *Batch) blameRequest(err error, i int) error {
	if b.Patches.ReturnsDocument {
		return err
	}
	return BlameRequest(err, i)
}

// BlameRequest returns err as the error of a batch that was refused because of its i-th request.
func BlameRequest(err error, i int) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok {
		return err
	}
	blamed := *e
	blamed.Message, blamed.Requests = fmt.Sprintf("request %d: %s", i, e.Message), []int{i}
	return &blamed
}

// checkPlace returns an error if r cannot join a batch with the given first request and earlier keys.
func (r *Request) checkPlace(first *Request, earlier map[kv.Key]bool) error {
	switch {
	case (r.Verb == Get) != (first.Verb == Get):
		return message.BadRequest("an atomic batch cannot both read and write: read first, and then write with the ETags as conditions")
	case r.Verb == Get && !r.Condition.IsZero():
		return message.BadRequest("a get in an atomic batch cannot have a condition: remove it, or use a check")
	case r.Verb == Check && r.Condition.IsZero():
		return message.BadRequest("a check needs a condition: add if_match or if_none_match")
	case r.Key.Log() != first.Key.Log():
		return message.BadRequest("%v and %v are not in one key group: use a bucket named NAME~one, "+
			"or put the same {tag} in all key names of a bucket named NAME~tag", first.Key, r.Key)
	case earlier[r.Key]:
		return message.BadRequest("%v is named twice: name each key of an atomic batch once", r.Key)
	}
	return nil
}

// checkBucket applies the rules of the key's bucket, as for a single request.
func (r *Request) checkBucket(c *coordinator.Coordinator, o coordinator.Options) error {
	put, b, err := c.Admit(coordinator.Put{Options: o, Key: r.Key, Value: r.Value, ContentType: r.ContentType, Meta: r.Meta, TTL: r.TTL})
	if err := cmp.Or(b.LinkMode().CheckFeatures(r.Key.Bucket, bucket.AtomicBatches), err); err != nil {
		return err
	}
	if !b.HasHomes && r.Verb == Patch {
		return message.BadRequest("a patch requires a linearizable bucket: run %s", shell.Command("starling bucket set %s --home", r.Key.Bucket))
	}
	if !b.HasHomes {
		return message.BadRequest("an atomic batch requires a linearizable bucket: run %s",
			shell.Command("starling bucket set %s --home", r.Key.Bucket))
	}
	return put.CheckHome(&b, c.Defaults().N)
}

// explainVerdict returns nil if the verdict says that the batch's writes are stored.
func (b *Batch) explainVerdict(v verdict) error {
	failed := v.failed
	incomplete := slices.DeleteFunc(slices.Clone(failed), func(i int) bool { return !b.Requests[i].deletesKey() })
	switch {
	case v.refusal != patchAllowed:
		return b.blameRequest(v.refusal.toError(b.Requests[failed[0]].Key), failed[0])
	case len(failed) > 0 && b.Patches.ReturnsDocument:
		return &kv.Error{
			Code: kv.CodePrecondition, Outcome: kv.NotApplied,
			Message: "the key does not meet If-Match or If-None-Match, so it was not patched: read the key again",
		}
	case len(incomplete) > 0:
		return &kv.Error{
			Code: kv.CodeWrongKind, Outcome: kv.NotApplied, Requests: incomplete,
			Message: fmt.Sprintf("%v has a set, hash or other collection, which a batch cannot delete, so nothing was written: "+
				"delete the key on its own with the option items, or add if_match to delete only its value", b.Requests[incomplete[0]].Key),
		}
	case len(failed) > 0:
		return &kv.Error{
			Code: kv.CodePrecondition, Outcome: kv.NotApplied, Requests: failed,
			Message: fmt.Sprintf("the condition on %v does not hold, so nothing was written: read the keys again", b.Requests[failed[0]].Key),
		}
	}
	return nil
}
