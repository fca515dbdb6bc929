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

// Programs has an owner of a key run a program: a [coordinator.Coordinator].
type Programs interface {
	Run(ctx context.Context, p coordinator.Program) (answer []byte, err error)
	// ProgramsPerKey returns how many programs on one key should be in flight.
	ProgramsPerKey() int
}

// Copier copies keys from one bucket to another.
type Copier struct{ Programs }

// Copy has one key become as another is, and reports whether it was not. With missing, it changes no key
// that is there. Homes read a key at one moment, and change it in one step if one edit has room for that.
func (c Copier) Copy(ctx context.Context, from, to kv.Key, missing bool) (changed bool, err error) {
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
		n := min(command.OpsPerStep(ops), coordinator.MaxOps-1) // the end comes along, or the mark of what is unfinished
		some := slices.Clip(ops[:n])
		ops = ops[n:]
		if len(ops) > 0 {
			some = append(some, coordinator.Op{Verb: coordinator.VerbSet, ContentType: unfinishedType})
		} else if wanted.exists() && (wanted.expiry != 0 || len(wanted.value.Value) <= coordinator.MaxEditBytes) { // a larger value is alone
			some = append(some, coordinator.Op{Verb: coordinator.VerbExpire, Ends: wanted.expiry})
		}
		if !missing {
			when = writeAlways
		}
		answer, err := c.runProcedure(ctx, to, procWrite, []byte(when), message.AppendOps(nil, some))
		if wrote := err == nil && answer[0] == 1; !wrote || len(ops) == 0 {
			return wrote, err
		}
	}
}

// UnfinishedCopy is the content type of the value that marks a key as only partly written.
const UnfinishedCopy = unfinishedType

// Fill holds items for [Copier.Fill]. The head of a list or a stream must come first.
type Fill struct {
	Items   []coordinator.Op
	Expires int64 // of the key, in Unix milliseconds; 0: never
	// Begun and Unfinished report that an earlier call, or a later one, writes more items of the key.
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
		n := min(command.OpsPerStep(ops), coordinator.MaxOps-2) // leaves room for the mark and the expiry
		some := slices.Clip(ops[:n])
		if ops = ops[n:]; len(ops) > 0 || f.Unfinished {
			some = append(some, coordinator.Op{Verb: coordinator.VerbSet, ContentType: unfinishedType})
		} else {
			some = append(some, coordinator.Op{Verb: coordinator.VerbRemove})
			if f.Expires != 0 {
				some = append(some, coordinator.Op{Verb: coordinator.VerbExpire, Ends: f.Expires})
			}
		}
		answer, err := c.runProcedure(ctx, key, procWrite, []byte(when), message.AppendOps(nil, some))
		if err != nil || answer[0] != 1 {
			return false, err
		}
	}
	return true, nil
}

// contents are what stands under a key.
type contents struct {
	items  []coordinator.Op
	value  coordinator.Op // sets the key's value, or removes it if there is none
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

// diffOps returns the operations that make k of a key with other contents, but for its end. The heads of lists
// and streams come first: clients can add to such a key before all of it is there. The value comes last.
func (k *contents) diffOps(has contents) (ops []coordinator.Op) {
	left := make(map[coordinator.Item]coordinator.Op, len(has.items))
	for _, op := range has.items {
		left[op.Item] = op
	}
	for _, op := range k.items {
		if was, there := left[op.Item]; !there || !equalOps(was, op) {
			ops = append(ops, op)
		}
		delete(left, op.Item)
	}
	for item := range left {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbRemove, Item: item})
	}
	isHead := func(op coordinator.Op) int {
		if op.Item.Kind > kv.ItemReceipt && op.Item.Name == queues.HeadName {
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

// maxReadAttempts is how often a key is read that changes between the answers that hold it.
const maxReadAttempts = 10

// readConsistent reads a key as it is at one moment.
func (c Copier) readConsistent(ctx context.Context, key kv.Key) (k contents, err error) {
	for range maxReadAttempts {
		k, same, err := c.readOnce(ctx, key)
		if err != nil || same {
			return k, err
		}
	}
	return k, &kv.Error{Code: kv.CodeOverloaded, Message: fmt.Sprintf(
		"%v is read in parts, being larger than %d MiB, and changed each time in between: copy it when clients write less", key, maxReadBytes>>20)}
}

// readOnce reports whether the key was the same while it was read.
func (c Copier) readOnce(ctx context.Context, key kv.Key) (k contents, same bool, err error) {
	k = emptyContents()
	var state uint64
	for from := (coordinator.Item{}); ; {
		answer, err := c.runProcedure(ctx, key, procRead, []byte{byte(from.Kind)}, []byte(from.Name))
		if err != nil {
			return k, false, err
		}
		rd := wire.NewReader(answer[1:])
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

// runProcedure has the home of a key run a program that begins with the key's name.
func (c Copier) runProcedure(ctx context.Context, key kv.Key, name string, words ...[]byte) ([]byte, error) {
	p := Procedure{Args: append([][]byte{[]byte(name), []byte(key.Name)}, words...)}
	answer, err := c.Run(ctx, coordinator.Program{Key: key, Body: p.Encode()})
	if err == nil {
		answer, _, _, err = DecodeResult(answer)
	}
	if err == nil && len(answer) == 0 {
		err = wire.ErrBadValue
	}
	return answer, err
}

// This file has the home of a key read and write all that stands under it, for a [Copier].

// maxReadBytes is after how many bytes the contents of a key go on in another answer, which a message
// between nodes has room for beside the largest value.
const maxReadBytes = 8 << 20

// runRead answers with what [call.gather] returns of a key, behind its state: whoever goes on at an item
// finds another state if the key has changed since.
func (e *execution) runRead(ctx context.Context, words [][]byte) (answer []byte, err error) {
	key, from := kv.Key{Bucket: e.bucket, Name: string(words[0])}, coordinator.Item{Kind: kv.ItemKind(words[1][0]), Name: string(words[2])}
	ops, next, err := e.newCall(ctx, Procedure{Args: words}).ReadContents(key, from, maxReadBytes)
	if err != nil {
		return nil, err
	}
	state := make([]byte, 8)
	if from.Kind != 0 || next.Kind != 0 {
		if state, err = e.keyStates(ctx, words[:1]); err != nil {
			return nil, err
		}
	}
	answer = append(wire.AppendBool(nil, true), state...)
	answer = wire.AppendString(append(answer, byte(next.Kind)), next.Name)
	return message.AppendOps(answer, ops), nil
}

// When a key is written. What is written first or next is a key that its bucket lacks, in one step or several.
const (
	writeAlways = "always"
	writeFirst  = "first"
	writeNext   = "next"
)

// unfinishedType is the type of the value under a key of which a part is still to be copied.
const unfinishedType = "application/x-starling-unfinished-copy"

// runWrite does operations on a key, and answers whether it has. It leaves alone what clients have written
// where the bucket lacked the key.
func (e *execution) runWrite(ctx context.Context, words [][]byte) (answer []byte, err error) {
	key := kv.Key{Bucket: e.bucket, Name: string(words[0])}
	ops, err := message.DecodeOps(words[2])
	if when := string(words[1]); err == nil && when != writeAlways {
		ops, err = e.missingItemOps(ctx, key, ops, when == writeFirst)
	}
	if err != nil || len(ops) == 0 {
		return wire.AppendBool(nil, false), err
	}
	_, err = e.buffer.Edit(ctx, coordinator.Edit{Key: key, Ops: ops})
	return wire.AppendBool(nil, true), err
}

// missingItemOps returns those of the operations whose items are not there; none, if the key is a client's.
func (e *execution) missingItemOps(ctx context.Context, key kv.Key, ops []coordinator.Op, first bool) ([]coordinator.Op, error) {
	kinds, err := e.buffer.Stands(ctx, coordinator.Options{}, key)
	if err != nil {
		return nil, err
	}
	l := coordinator.Look{Key: key}
	for _, op := range ops {
		l.Items = append(l.Items, op.Item)
	}
	got, err := e.buffer.Look(ctx, l)
	if err != nil {
		return nil, err
	}
	begun := got.Own.There && got.Own.ContentType == unfinishedType
	if !begun && (len(kinds) > 0 || !first) {
		return nil, nil
	}
	var lacks []coordinator.Op
	for i, op := range ops {
		if op.Item.Kind == 0 || !got.Items[i].There {
			lacks = append(lacks, op)
		}
	}
	return slices.Clip(lacks), nil
}
