package executor

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/queues"
)

// Procedures runs commands, scripts and transactions atomically at their key's home, the replica that orders
// its writes. The coordinator implements it.
type Procedures interface {
	Run(ctx context.Context, p coordinator.Procedure) (reply []byte, err error)
	// ProceduresPerKey returns how many forwarded commands (procedures) a node should have in flight for one
	// key.
	ProceduresPerKey() int
}

// Copier copies keys from one bucket to another. It reads and writes each key at its home, the replica that
// orders the key's writes.
type Copier struct {
	Procedures

	options coordinator.Options // set only during Copy
}

// Copy makes the destination key equal to the source key, and reports whether it changed anything. If missing
// is true, Copy leaves an existing destination unchanged. The source is read at a single point in time, and
// the destination changes atomically if the difference fits into one write.
func (c Copier) Copy(ctx context.Context, o coordinator.Options, from, to kv.Key, missing bool) (changed bool, err error) {
	c.options = o
	wanted, err := c.readConsistent(ctx, from)
	if err != nil {
		return false, err
	}
	has := emptyContents()
	if !missing {
		has, err = c.readConsistent(ctx, to)
	}
	if err != nil || wanted.equal(has) {
		return false, err
	}
	ops := wanted.diffOps(has)
	for when := writeFirst; ; when = writeNext {
		n := min(command.OpsPerStep(ops), coordinator.MaxOps-1) // leave room for one more op: the expiry or the partial-copy marker
		some := slices.Clip(ops[:n])
		ops = ops[n:]
		if len(ops) > 0 {
			some = append(some, coordinator.Op{Verb: coordinator.VerbSet, ContentType: unfinishedType})
			// This is the last write of the copy, so set the key's expiry instead of the partial-copy marker.
			// A value above MaxMutationBytes must be the only operation of its write. For such a value, omit
			// the operation if there is no expiry to set.
		} else if wanted.exists() && (wanted.expiry != 0 || len(wanted.value.Value) <= coordinator.MaxMutationBytes) {
			some = append(some, coordinator.Op{Verb: coordinator.VerbExpire, Ends: wanted.expiry})
		}
		if !missing {
			when = writeAlways
		}
		reply, err := c.runProcedure(ctx, to, procWrite, []byte(when), message.AppendOps(nil, some))
		if wrote := err == nil && reply[0] == 1; !wrote || len(ops) == 0 {
			return wrote, err
		}
	}
}

// UnfinishedCopy is the content type of the value that marks a key as only partly copied.
const UnfinishedCopy = unfinishedType

// Fill holds the collection items that [Copier.Fill] writes. The head (metadata) record of a list or a stream
// must come first.
type Fill struct {
	Items   []coordinator.Op
	Expires int64 // expiry of the key in Unix milliseconds; 0 means never
	// NeverExpires exempts the key from its bucket's default TTL.
	NeverExpires bool
	// Begun means that an earlier call wrote items of the key. Unfinished means that a later call will write
	// more.
	Begun, Unfinished bool
}

// Fill writes items to a key that is empty, or that an earlier call left unfinished. It reports
// false if the key holds something else, which it leaves unchanged.
func (c Copier) Fill(ctx context.Context, key kv.Key, f Fill) (wrote bool, err error) {
	when := writeFirst
	if f.Begun {
		when = writeNext
	}
	for ops := f.Items; len(ops) > 0; when = writeNext {
		n := min(command.OpsPerStep(ops), coordinator.MaxOps-2) // leave room for two more ops: the partial-copy marker and the expiry
		some := slices.Clip(ops[:n])
		if ops = ops[n:]; len(ops) > 0 || f.Unfinished {
			some = append(some, coordinator.Op{Verb: coordinator.VerbSet, ContentType: unfinishedType})
		} else {
			some = append(some, coordinator.Op{Verb: coordinator.VerbRemove})
			if f.Expires != 0 || f.NeverExpires {
				some = append(some, coordinator.Op{Verb: coordinator.VerbExpire, Ends: f.Expires})
			}
		}
		reply, err := c.runProcedure(ctx, key, procWrite, []byte(when), message.AppendOps(nil, some))
		if err != nil || reply[0] != 1 {
			return false, err
		}
	}
	return true, nil
}

// contents is all data of one key, in the form of operations that recreate it.
type contents struct {
	items  []coordinator.Op
	value  coordinator.Op // a VerbSet with the key's value, or a VerbRemove if the key has no value
	expiry int64
}

func emptyContents() contents { return contents{value: coordinator.Op{Verb: coordinator.VerbRemove}} }

func (k *contents) exists() bool { return len(k.items) > 0 || k.value.Verb == coordinator.VerbSet }

func (k *contents) equal(o contents) bool {
	return slices.EqualFunc(k.items, o.items, equalOps) && equalOps(k.value, o.value) && k.expiry == o.expiry
}

func equalOps(a, b coordinator.Op) bool {
	return a.Verb == b.Verb && a.Item == b.Item && bytes.Equal(a.Value, b.Value) &&
		a.ContentType == b.ContentType && slices.Equal(a.Meta, b.Meta)
}

// diffOps returns the operations that change the given contents into k, except for the expiry. The head
// (metadata) records of lists and streams come first, so that clients can append before the copy is complete.
// The value comes last.
func (k *contents) diffOps(has contents) (ops []coordinator.Op) {
	left := make(map[coordinator.Item]coordinator.Op, len(has.items))
	for _, op := range has.items {
		left[op.Item] = op
	}
	for _, op := range k.items {
		if was, exists := left[op.Item]; !exists || !equalOps(was, op) {
			ops = append(ops, op)
		}
		delete(left, op.Item)
	}
	for item := range left {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbRemove, Item: item})
	}
	isHead := func(op coordinator.Op) int {
		if kv.IsChunked(op.Item.Kind) && op.Item.Name == queues.HeadName {
			return 0
		}
		return 1
	}
	slices.SortStableFunc(ops, func(a, b coordinator.Op) int { return cmp.Compare(isHead(a), isHead(b)) })
	if several := min(command.OpsPerStep(ops), coordinator.MaxOps-1) < len(ops); several || !equalOps(k.value, has.value) {
		ops = append(ops, k.value)
	}
	return ops
}

// maxReadAttempts limits how often the read of a large key restarts because the key changed between two
// pages.
const maxReadAttempts = 10

// readConsistent reads the contents of a key as of a single point in time.
func (c Copier) readConsistent(ctx context.Context, key kv.Key) (k contents, err error) {
	for range maxReadAttempts {
		k, same, err := c.readOnce(ctx, key)
		if err != nil || same {
			return k, err
		}
	}
	return k, &kv.Error{Code: kv.CodeOverloaded, Message: fmt.Sprintf(
		"%v is larger than %d MiB and kept changing while it was read in parts: copy it when there are fewer writes", key, maxReadBytes>>20)}
}

// readOnce reads the contents of a key in parts, and reports whether the key stayed the same meanwhile.
func (c Copier) readOnce(ctx context.Context, key kv.Key) (k contents, same bool, err error) {
	k = emptyContents()
	var state uint64
	for from := (coordinator.Item{}); ; {
		reply, err := c.runProcedure(ctx, key, procRead, []byte{byte(from.Kind)}, []byte(from.Name))
		if err != nil {
			return k, false, err
		}
		rd := wire.NewReader(reply[1:])
		now, next := rd.Uint64(), coordinator.Item{Kind: kv.ItemKind(rd.Byte()), Name: rd.String(kv.LongNameBytes + 1)}
		if from.Kind != 0 && now != state {
			return k, false, nil
		}
		ops, err := message.DecodeOps(rd.Rest())
		if err = cmp.Or(rd.Err(), err); err != nil {
			return k, false, err
		}
		for _, op := range ops {
			switch {
			case op.Verb == coordinator.VerbExpire:
				k.expiry = op.Ends
			case op.Item.Kind == 0:
				k.value = op
			default:
				k.items = append(k.items, op)
			}
		}
		if next.Kind == 0 {
			return k, true, nil
		}
		from, state = next, now
	}
}

// runProcedure runs the named internal command at the key's home (the replica that orders its writes), with
// the key's name as the first argument.
func (c Copier) runProcedure(ctx context.Context, key kv.Key, name string, args ...[]byte) ([]byte, error) {
	p := Procedure{Args: append([][]byte{[]byte(name), []byte(key.Name)}, args...)}
	reply, err := c.Run(ctx, coordinator.Procedure{Options: c.options, Key: key, Body: p.Encode()})
	if err == nil {
		reply, _, _, err = DecodeResult(reply)
	}
	if err == nil && len(reply) == 0 {
		err = wire.ErrBadValue
	}
	return reply, err
}

// The following functions serve a [Copier]'s requests at the key's home, the replica that orders its writes.

// maxReadBytes is the approximate limit on the contents of a key in one reply; the rest follows in further
// replies. A message between nodes has room for this much plus one value of the maximum size.
const maxReadBytes = 8 << 20

// runRead returns a digest of a key's state, followed by the next part of its contents. A caller that reads
// several parts compares the digests to detect that the key has changed in between.
func (e *execution) runRead(ctx context.Context, args [][]byte) (reply []byte, err error) {
	key, from := kv.Key{Bucket: e.bucket, Name: string(args[0])}, coordinator.Item{Kind: kv.ItemKind(args[1][0]), Name: string(args[2])}
	ops, next, err := e.newCall(ctx, Procedure{Args: args}).ReadContents(key, from, maxReadBytes)
	if err != nil {
		return nil, err
	}
	state := make([]byte, 8)
	if from.Kind != 0 || next.Kind != 0 {
		if state, err = e.readDigest(ctx, key); err != nil {
			return nil, err
		}
	}
	reply = append(wire.AppendBool(nil, true), state...)
	reply = wire.AppendString(append(reply, byte(next.Kind)), next.Name)
	return message.AppendOps(reply, ops), nil
}

// readDigest returns the 8 bytes by which a reader of several parts detects a change of the key.
func (e *execution) readDigest(ctx context.Context, key kv.Key) ([]byte, error) {
	t, err := e.txn.At(key)
	if err != nil {
		return nil, err
	}
	return t.AppendDigest(ctx, nil)
}

// Copying a large key takes several writes, and the destination is marked as partly copied until the last
// one. These modes say when such a write applies:
//
//   - writeAlways: unconditionally.
//   - writeFirst: if the destination is missing or has the mark.
//   - writeNext: only if the destination has the mark.
const (
	writeAlways = "always"
	writeFirst  = "first"
	writeNext   = "next"
)

// unfinishedType is the content type of the value that marks a key as only partly copied.
const unfinishedType = "application/x-starling-unfinished-copy"

// runWrite performs one write of a key copy. Its arguments are the key, the write mode and the encoded
// operations. The reply says whether anything was written. Only the mode writeAlways may overwrite data that
// clients have written to the destination.
func (e *execution) runWrite(ctx context.Context, args [][]byte) (reply []byte, err error) {
	key := kv.Key{Bucket: e.bucket, Name: string(args[0])}
	ops, err := message.DecodeOps(args[2])
	if when := string(args[1]); err == nil && when != writeAlways {
		ops, err = e.missingItemOps(ctx, key, ops, when == writeFirst)
	}
	if err != nil || len(ops) == 0 {
		return wire.AppendBool(nil, false), err
	}
	_, err = e.buffer.Mutate(ctx, coordinator.Mutation{Key: key, Ops: ops})
	return wire.AppendBool(nil, true), err
}

// missingItemOps filters the operations that copy data into key, so that they overwrite nothing that a client
// has written. It drops the operations on collection items that already exist.
//
// It drops all operations unless the key is in one of two states. Either the key holds the marker that a copy
// leaves between its writes ([UnfinishedCopy]), or the key does not exist and this is the copy's first write.
func (e *execution) missingItemOps(ctx context.Context, key kv.Key, ops []coordinator.Op, first bool) ([]coordinator.Op, error) {
	kinds, err := e.buffer.KindsOf(ctx, coordinator.Options{}, key)
	if err != nil {
		return nil, err
	}
	l := coordinator.Query{Key: key}
	for _, op := range ops {
		l.Items = append(l.Items, op.Item)
	}
	got, err := e.buffer.Query(ctx, l)
	if err != nil {
		return nil, err
	}
	isUnfinished := got.Own.Exists && got.Own.ContentType == unfinishedType
	if !isUnfinished && (len(kinds) > 0 || !first) {
		return nil, nil
	}
	var lacks []coordinator.Op
	for i, op := range ops {
		if op.Item.Kind == 0 || !got.Items[i].Exists {
			lacks = append(lacks, op)
		}
	}
	return slices.Clip(lacks), nil
}
