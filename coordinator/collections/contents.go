package collections

import (
	"context"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Reader shows one version of a key, as the write buffer of a procedure does.
type Reader interface {
	KindsOf(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error)
	Query(ctx context.Context, q coordinator.Query) (coordinator.QueryResult, error)
}

// ReadContents returns the operations that recreate a key's value, collection items and expiry, starting at
// the given item. It stops after about limit bytes, and returns in next the item at which to continue. A key
// that does not exist yields no operations.
func ReadContents(
	ctx context.Context, rd Reader, key kv.Key, from coordinator.Item, limit int,
) (ops []coordinator.Op, next coordinator.Item, err error) {
	kinds, err := rd.KindsOf(ctx, coordinator.Options{}, key)
	if err != nil || len(kinds) == 0 {
		return nil, next, err
	}
	own, err := rd.Query(ctx, coordinator.Query{Key: key, NoValues: from.Kind != 0})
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
	items, next, err := readCollections(ctx, rd, key, kinds, from, limit)
	if ops = append(ops, items...); err != nil || next.Kind != 0 {
		return ops, next, err
	}
	if own.Expiry != 0 || own.IsExemptFromTTL {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: own.Expiry})
	}
	return ops, next, nil
}

// readCollections is the part of [ReadContents] that reads the items of the key's collections, which have the given kinds.
func readCollections(
	ctx context.Context, rd Reader, key kv.Key, kinds []kv.ItemKind, from coordinator.Item, limit int,
) (ops []coordinator.Op, next coordinator.Item, err error) {
	for _, kind := range kinds {
		if kind == 0 || kind < from.Kind {
			continue
		}
		at := coordinator.Item{Kind: kind}
		if kind == from.Kind {
			at = from
		}
		some, next, err := readItemContents(ctx, rd, key, at, &limit)
		if ops = append(ops, some...); err != nil || next.Kind != 0 {
			return ops, next, err
		}
	}
	return ops, next, nil
}

// readItemContents is the part of ReadContents that reads the collection items of one kind. It subtracts
// their size from *room, the remaining byte budget.
func readItemContents(
	ctx context.Context, rd Reader, key kv.Key, from coordinator.Item, room *int,
) (ops []coordinator.Op, next coordinator.Item, err error) {
	for more := true; more; more = from.Name != "" {
		if *room <= 0 {
			return ops, from, nil
		}
		r := coordinator.Range{Kind: from.Kind, From: from.Name, Limit: coordinator.MaxRange}
		got, err := rd.Query(ctx, coordinator.Query{Key: key, Ranges: []coordinator.Range{r}})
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
