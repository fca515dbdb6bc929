package command

import (
	"slices"
	"strconv"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/proto"
)

// Read reads what stands under a key. If nothing of what is asked for shows, and the key
// has other kinds alone, that is an error.
func (c *Call) Read(l coordinator.Look, kind kv.ItemKind) (coordinator.Looked, error) {
	return c.ReadReserving(l, kind, &Reservation{Session: c.Session})
}

// ReadReserving is look with the room that counts the memory of the values.
func (c *Call) ReadReserving(l coordinator.Look, kind kv.ItemKind, held *Reservation) (coordinator.Looked, error) {
	l.Options, l.Kinds = c.Options(), true
	if len(l.Ranges) == 0 { // pages are bounded, and counted by who reads them
		l.Room = held
	}
	got, err := c.Query(l)
	if err == nil {
		err = held.Reserve(namedValueBytes(&got))
	}
	if err != nil {
		return coordinator.Looked{}, err
	}
	if !got.Shows() && holdsOnlyOtherTypes(got.Own.There, got.Kinds, kind) {
		return got, proto.ErrWrongType
	}
	return got, nil
}

// Reservation holds the bytes of the values that one look reads until the answers are sent. It is
// asked before large ones are read.
type Reservation struct {
	Session Session
	Bytes   int
	// SmallOnly refuses a large value with a [LargeValueError].
	SmallOnly bool
}

// Reserve implements [coordinator.Room].
func (r *Reservation) Reserve(n int) error {
	if n <= r.Bytes {
		return nil
	}
	if r.SmallOnly && n >= largeValueBytes {
		return LargeValueError(n)
	}
	if err := r.Session.Reserve(n - r.Bytes); err != nil {
		return err
	}
	r.Bytes = n
	return nil
}

// namedValueBytes is how many bytes the answer has of values that were asked for by name.
func namedValueBytes(got *coordinator.Looked) int {
	n := len(got.Own.Data)
	for i := range got.Items {
		n += len(got.Items[i].Data)
	}
	return n
}

// holdsOnlyOtherTypes reports whether under a key stand other kinds than one, but not that one.
func holdsOnlyOtherTypes(value bool, items []kv.ItemKind, kind kv.ItemKind) bool {
	if kind == 0 {
		return !value && len(items) > 0
	}
	return !slices.Contains(items, kind) && (value || len(items) > 0)
}

// largeValueBytes is the size from which MGET reserves memory for all values before it reads one. That takes a second request
// for the key, which is cheap compared with such a value.
const largeValueBytes = 256 << 10

// LargeValueError stops the first read of a large value, and has its size.
type LargeValueError int

func (e LargeValueError) Error() string { return "the value has " + strconv.Itoa(int(e)) + " bytes" }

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
