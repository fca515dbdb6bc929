package collections

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Copier sends the procedures that copies and restores need in a linearizable bucket. It implements [wholekey.Procedures].
type Copier struct{ Coordinator *coordinator.Coordinator }

// FillKey implements [wholekey.Procedures].
func (c Copier) FillKey(ctx context.Context, o coordinator.Options, key kv.Key, ops []kv.Op, isFirst bool) (bool, error) {
	when := writeNext
	if isFirst {
		when = writeFirst
	}
	reply, err := c.runProcedure(ctx, o, key, procWrite, []byte(when), message.AppendOps(nil, ops))
	return err == nil && reply[0] == 1, err
}

// maxReadAttempts limits how often the read of a large key restarts because the key changed between two
// pages.
const maxReadAttempts = 10

// ReadKey implements [wholekey.Procedures].
func (c Copier) ReadKey(ctx context.Context, o coordinator.Options, key kv.Key) (k wholekey.Contents, err error) {
	for range maxReadAttempts {
		k, same, err := c.readOnce(ctx, o, key)
		if err != nil || same {
			return k, err
		}
	}
	return k, &kv.Error{Code: kv.CodeOverloaded, Message: fmt.Sprintf(
		"%v is larger than %d MiB and kept changing while it was read in parts: copy it when there are fewer writes", key, maxReadBytes>>20)}
}

// readOnce reads the contents of a key in parts, and reports whether the key stayed the same meanwhile.
func (c Copier) readOnce(ctx context.Context, o coordinator.Options, key kv.Key) (k wholekey.Contents, same bool, err error) {
	var state uint64
	for from := (coordinator.Item{}); ; {
		reply, err := c.runProcedure(ctx, o, key, procRead, []byte{byte(from.Kind)}, []byte(from.Name))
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
			addToContents(&k, op)
		}
		if next.Kind == 0 {
			return k, true, nil
		}
		from, state = next, now
	}
}

// addToContents adds an operation that recreates a key's value, one of its items, or its expiry to k.
func addToContents(k *wholekey.Contents, op kv.Op) {
	switch {
	case op.Verb == coordinator.VerbExpire:
		if len(k.Values) > 0 {
			k.Values[0].Ends = cmp.Or(k.Values[0].Ends, op.Ends)
		}
		if len(k.Items) > 0 {
			k.ItemExpiry = op.Ends
		}
	case op.Item.Kind == 0:
		k.Values = []kv.Op{op}
	default:
		k.Items = append(k.Items, op)
	}
}

// runProcedure sends the named request to the key's home, with the key's name as the first argument.
func (c Copier) runProcedure(ctx context.Context, o coordinator.Options, key kv.Key, name string, args ...[]byte) ([]byte, error) {
	body := encodeRequest(name, append([][]byte{[]byte(key.Name)}, args...)...)
	reply, err := c.Coordinator.Run(ctx, coordinator.Procedure{Options: o, Key: key, Body: body})
	if reply = trimAcks(reply); err == nil && len(reply) == 0 {
		err = wire.ErrBadValue
	}
	return reply, err
}

// The following functions serve a [Copier]'s requests at the key's home, the replica that orders its writes.

// maxReadBytes is the approximate limit on the contents of a key in one reply; the rest follows in further
// replies. A message between nodes has room for this much plus one value of the maximum size.
const maxReadBytes = 8 << 20

// readPart returns a digest of the key's state, followed by the part of its contents that begins at the given item. A caller that
// reads several parts compares the digests to detect that the key has changed in between.
func (e *execution) readPart(ctx context.Context, kind, name []byte) (reply []byte, err error) {
	from := coordinator.Item{Kind: kv.ItemKind(wire.NewReader(kind).Byte()), Name: string(name)}
	ops, next, err := ReadContents(ctx, e.buffer, e.txn.Key, from, maxReadBytes)
	if err != nil {
		return nil, err
	}
	state := make([]byte, 8)
	if from.Kind != 0 || next.Kind != 0 {
		if state, err = e.txn.AppendDigest(ctx, nil); err != nil {
			return nil, err
		}
	}
	reply = append(wire.AppendBool(nil, true), state...)
	reply = wire.AppendString(append(reply, byte(next.Kind)), next.Name)
	return message.AppendOps(reply, ops), nil
}

// Copying a large key takes several writes, and the destination is marked as partly copied until the last
// one. These modes say when such a write applies:
//
//   - writeFirst: if the destination is missing or has the mark.
//   - writeNext: only if the destination has the mark.
const (
	writeFirst = "first"
	writeNext  = "next"
)

// writePart performs one write of a key's copy. The reply says whether anything was written. It never overwrites data that clients
// have written to the destination.
func (e *execution) writePart(ctx context.Context, mode string, encodedOps []byte) (reply []byte, err error) {
	key := e.txn.Key
	e.addsData = true
	ops, err := message.DecodeOps(encodedOps)
	if err == nil {
		ops, err = e.missingItemOps(ctx, key, ops, mode == writeFirst)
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
// leaves between its writes ([wholekey.UnfinishedCopy]), or the key does not exist and this is the copy's first write.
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
	isUnfinished := got.Own.Exists && got.Own.ContentType == wholekey.UnfinishedCopy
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
