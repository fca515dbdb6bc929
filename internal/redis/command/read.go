package command

import (
	"context"
	"math"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/collections"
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

// ReadContents returns the operations that recreate a key: see [collections.ReadContents].
func (c *Call) ReadContents(key kv.Key) ([]coordinator.Op, error) {
	ops, _, err := collections.ReadContents(c.Ctx, contentsReader{c.Session}, key, coordinator.Item{}, math.MaxInt)
	return ops, err
}

// opBytes is the memory of a [coordinator.Op] and of the stored record that its value points into, apart from its name and value.
const opBytes = 256

// contentsReader is a [collections.Reader] that uses the context, options and memory of a session.
type contentsReader struct{ session Session }

func (r contentsReader) KindsOf(_ context.Context, _ coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	return r.session.KindsOf(key)
}

func (r contentsReader) Query(_ context.Context, q coordinator.Query) (coordinator.QueryResult, error) {
	got, err := r.session.Query(q)
	if err != nil {
		return got, err
	}
	size := len(got.Own.Data)
	for _, page := range got.Pages {
		for i := range page.Items {
			size += opBytes + len(page.Items[i].Name) + len(page.Items[i].NameTail) + len(page.Items[i].Data)
		}
	}
	return got, r.session.Reserve(size)
}
