package resp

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
)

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
		n := min(OpsPerStep(ops), coordinator.MaxOps-1) // the end comes along, or the mark of what is unfinished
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
		n := min(OpsPerStep(ops), coordinator.MaxOps-2) // leaves room for the mark and the expiry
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
		if op.Item.Kind > kv.ItemReceipt && op.Item.Name == HeadName {
			return 0
		}
		return 1
	}
	slices.SortStableFunc(ops, func(a, b coordinator.Op) int { return cmp.Compare(isHead(a), isHead(b)) })
	if several := min(OpsPerStep(ops), coordinator.MaxOps-1) < len(ops); several || !equalOps(k.value, has.value) {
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
