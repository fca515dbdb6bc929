package resp

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// This file has the home of a key read and write all that stands under it, for a [Copier].

// maxReadBytes is after how many bytes the contents of a key go on in another answer, which a message
// between nodes has room for beside the largest value.
const maxReadBytes = 8 << 20

// ReadContents returns the operations that make another key as this one is, from an item on. Once they have
// most bytes, next is where the rest begins. A key without any does not exist.
func (c *Call) ReadContents(key kv.Key, from coordinator.Item, most int) (ops []coordinator.Op, next coordinator.Item, err error) {
	kinds, err := c.Store().Stands(c.Ctx, c.Options(), key)
	if err != nil || len(kinds) == 0 {
		return nil, next, err
	}
	own, err := c.Store().Look(c.Ctx, coordinator.Look{Options: c.Options(), Key: key, NoValues: from.Kind != 0})
	if err != nil {
		return nil, next, err
	}
	if own.Own.There && from.Kind == 0 {
		ops = append(ops, coordinator.Op{
			Verb: coordinator.VerbSet, Value: own.Own.Data, ContentType: own.Own.ContentType, Meta: own.Own.Meta,
		})
	}
	for _, kind := range kinds {
		if kind == 0 || kind < from.Kind {
			continue
		}
		at := coordinator.Item{Kind: kind}
		if kind == from.Kind {
			at = from
		}
		some, next, err := c.readItemContents(key, at, &most)
		if ops = append(ops, some...); err != nil || next.Kind != 0 {
			return ops, next, err
		}
	}
	if own.Ends != 0 {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: own.Ends})
	}
	return ops, next, nil
}

// readItemContents is gather for the items of one kind. It takes what they need from room.
func (c *Call) readItemContents(key kv.Key, from coordinator.Item, room *int) (ops []coordinator.Op, next coordinator.Item, err error) {
	for more := true; more; more = from.Name != "" {
		if *room <= 0 {
			return ops, from, nil
		}
		r := coordinator.Range{Kind: from.Kind, From: from.Name, Limit: coordinator.MaxRange}
		got, err := c.Store().Look(c.Ctx, coordinator.Look{Options: c.Options(), Key: key, Ranges: []coordinator.Range{r}})
		if err != nil {
			return nil, next, err
		}
		for _, i := range got.Pages[0].Items {
			item := coordinator.Item{Kind: from.Kind, Name: i.Name}
			ops = append(ops, coordinator.Op{Verb: coordinator.VerbSet, Item: item, NameTail: i.NameTail, Value: i.Data})
			*room -= ops[len(ops)-1].Size()
		}
		from.Name = got.Pages[0].Next
	}
	return ops, next, nil
}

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
