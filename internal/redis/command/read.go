package command

import (
	"slices"
	"strconv"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Read reads a key's value and the requested items. The kind is the type of collection that the command
// expects, or 0 for a string. Read returns [proto.ErrWrongType] if it finds no requested data and the key
// holds only other types.
func (c *Call) Read(l coordinator.Query, kind kv.ItemKind) (coordinator.QueryResult, error) {
	return c.ReadReserving(l, kind, &Reservation{Session: c.Session})
}

// ReadReserving is like [Call.Read], but accounts for the memory of the values in the given reservation.
func (c *Call) ReadReserving(l coordinator.Query, kind kv.ItemKind, reservation *Reservation) (coordinator.QueryResult, error) {
	l.Kinds = true
	if len(l.Ranges) == 0 { // for range reads, the caller reserves the memory page by page
		l.Memory = reservation
	}
	got, err := c.Query(l)
	if err == nil {
		err = reservation.Reserve(namedValueBytes(&got))
	}
	if err != nil {
		return coordinator.QueryResult{}, err
	}
	if !got.HasData() && holdsOnlyOtherTypes(got.Own.Exists, got.Kinds, kind) {
		return got, proto.ErrWrongType
	}
	return got, nil
}

// Reservation accounts for the memory of the values that one read returns, until the reply is sent. The
// coordinator calls Reserve before it fetches a large value.
type Reservation struct {
	Session Session
	Bytes   int
	// SmallOnly makes Reserve refuse a large value with a [LargeValueError].
	SmallOnly bool
}

// Reserve grows the reservation to n bytes in total.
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

// namedValueBytes returns the total size of the key's value and of the items that were requested by name.
func namedValueBytes(got *coordinator.QueryResult) int {
	n := len(got.Own.Data)
	for i := range got.Items {
		n += len(got.Items[i].Data)
	}
	return n
}

// holdsOnlyOtherTypes reports whether a key holds data, but none of the given kind. Kind 0 stands for a
// string.
func holdsOnlyOtherTypes(value bool, items []kv.ItemKind, kind kv.ItemKind) bool {
	if kind == 0 {
		return !value && len(items) > 0
	}
	return !slices.Contains(items, kind) && (value || len(items) > 0)
}

// largeValueBytes is the size from which MGET defers fetching a value until it has reserved memory for all
// values. A deferred value takes a second request, which is cheap compared with transferring it.
const largeValueBytes = 256 << 10

// LargeValueError aborts a read that found a large value. It holds the value's size in bytes.
type LargeValueError int

func (e LargeValueError) Error() string { return "the value has " + strconv.Itoa(int(e)) + " bytes" }

// ReadContents returns the operations that recreate a key's value, collection items and expiry, starting at
// the given item. It stops after about limit bytes, and returns in next the item at which to continue. A key
// that does not exist yields no operations.
func (c *Call) ReadContents(key kv.Key, from coordinator.Item, limit int) (ops []coordinator.Op, next coordinator.Item, err error) {
	kinds, err := c.KindsOf(key)
	if err != nil || len(kinds) == 0 {
		return nil, next, err
	}
	own, err := c.Query(coordinator.Query{Key: key, NoValues: from.Kind != 0})
	if err != nil {
		return nil, next, err
	}
	var valueExpiry int64
	if len(kinds) > 1 && own.Expiry != own.KeyExpiry { // HTTP clients can store a value with a TTL beside a collection
		valueExpiry, own.Expiry = own.Expiry, own.KeyExpiry
	}
	if own.Own.Exists && from.Kind == 0 {
		ops = append(ops, coordinator.Op{
			Verb: coordinator.VerbSet, Value: own.Own.Data, ContentType: own.Own.ContentType, Meta: own.Own.Meta, Ends: valueExpiry,
		})
	}
	items, next, err := c.readCollections(key, kinds, from, limit)
	if ops = append(ops, items...); err != nil || next.Kind != 0 {
		return ops, next, err
	}
	if own.Expiry != 0 || own.IsExemptFromTTL {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: own.Expiry})
	}
	return ops, next, nil
}

// readCollections is the part of [Call.ReadContents] that reads the items of the key's collections, which have the given kinds.
func (c *Call) readCollections(
	key kv.Key, kinds []kv.ItemKind, from coordinator.Item, limit int,
) (ops []coordinator.Op, next coordinator.Item, err error) {
	for _, kind := range kinds {
		if kind == 0 || kind < from.Kind {
			continue
		}
		at := coordinator.Item{Kind: kind}
		if kind == from.Kind {
			at = from
		}
		some, next, err := c.readItemContents(key, at, &limit)
		if ops = append(ops, some...); err != nil || next.Kind != 0 {
			return ops, next, err
		}
	}
	return ops, next, nil
}

// readItemContents is the part of ReadContents that reads the collection items of one kind. It subtracts
// their size from *room, the remaining byte budget.
func (c *Call) readItemContents(key kv.Key, from coordinator.Item, room *int) (ops []coordinator.Op, next coordinator.Item, err error) {
	for more := true; more; more = from.Name != "" {
		if *room <= 0 {
			return ops, from, nil
		}
		r := coordinator.Range{Kind: from.Kind, From: from.Name, Limit: coordinator.MaxRange}
		got, err := c.Query(coordinator.Query{Key: key, Ranges: []coordinator.Range{r}})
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
