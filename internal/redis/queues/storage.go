package queues

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/chunklist"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// A list or stream is stored as a chunk list: a head record with its metadata, and a number of chunk records.
// All are stored under the same key. Commands run at the replica that orders the key's writes, which changes
// these records atomically.

// HeadName is the item name of a list's or stream's head (metadata) record. It cannot collide with a chunk,
// whose name is 8 bytes long.
const HeadName = "head"

// storedList is a [chunklist.List] whose records are stored as collection items under one key.
type storedList struct {
	*chunklist.List

	call    *command.Call
	key     kv.Key
	kind    kv.ItemKind
	hasHead bool // the head record existed when the list was opened
	// prefix is prepended to the name of each record of the list. Only a list that belongs to a consumer
	// group has a nonempty prefix.
	prefix string
}

// chunkItem returns the item that stores the chunk with the given number. Number 0 is the list's head
// (metadata) record.
func (r *storedList) chunkItem(number uint64) coordinator.Item {
	if number == 0 {
		return coordinator.Item{Kind: r.kind, Name: r.prefix + HeadName}
	}
	return coordinator.Item{Kind: r.kind, Name: string(binary.BigEndian.AppendUint64([]byte(r.prefix), number))}
}

// openChunkList opens the chunk list of the given kind under a key. The list is empty if it does not exist.
func openChunkList(c *command.Call, key kv.Key, kind kv.ItemKind) (*storedList, error) {
	got, err := c.Read(coordinator.Query{Key: key, Items: []coordinator.Item{{Kind: kind, Name: HeadName}}}, kind)
	if err != nil {
		return nil, err
	}
	head := got.Items[0]
	// An unfinished delete can remove a list's metadata record (its head) and leave elements behind. Delete
	// them now.
	if !head.Exists && slices.Contains(got.Kinds, kind) {
		if _, err := c.Clear(key, kind); err != nil {
			return nil, err
		}
	}
	r := &storedList{call: c, key: key, kind: kind, hasHead: head.Exists}
	r.List, err = chunklist.Open(head.Data, r.readChunks)
	return r, err
}

func (r *storedList) readChunks(numbers []uint64) ([][]byte, error) {
	items := make([]coordinator.Item, len(numbers))
	for i, n := range numbers {
		items[i] = r.chunkItem(n)
	}
	got, err := r.call.Read(coordinator.Query{Key: r.key, Items: items}, r.kind)
	chunks := make([][]byte, len(got.Items))
	for i := range got.Items {
		chunks[i] = got.Items[i].Data
	}
	return chunks, err
}

// saveChunks writes the records that have changed.
func (r *storedList) saveChunks() error {
	changes := r.Changes()
	// An empty list must not leave chunks for later commands to remove: its key would still exist, and keep its expiry.
	if r.kind == kv.ItemList && r.Len() == 0 && r.HasDeadChunks() {
		_, err := r.call.Clear(r.key, r.kind)
		return err
	}
	ops := make([]coordinator.Op, len(changes))
	for i, change := range changes {
		ops[i] = coordinator.Op{Verb: coordinator.VerbSet, Item: r.chunkItem(change.Number), Value: change.Data}
		if change.Data == nil {
			ops[i].Verb = coordinator.VerbRemove
		}
	}
	_, err := r.call.Apply(r.key, ops...)
	return err
}

// ClearKey removes the value and all collections of a key, to which the command must have exclusive access.
func ClearKey(c *command.Call, key kv.Key) error {
	// The head of a short list names all its records, which saves reading them.
	list, err := openChunkList(c, key, kv.ItemList)
	kinds := append(kv.CollectionKinds(), 0)
	if err == nil && list.hasHead && list.Chunks() <= chunklist.MaxRemovedChunks {
		list.Note = nil
		if err = list.Clear(); err == nil {
			err = list.saveChunks()
		}
		kinds = slices.DeleteFunc(kinds, func(kind kv.ItemKind) bool { return kind == kv.ItemList })
	}
	if err == nil || errors.Is(err, proto.ErrWrongType) {
		_, err = c.Clear(key, kinds...)
	}
	return err
}

// removeByPrefix removes as many items whose names begin with prefix as one atomic write allows.
func (r *storedList) removeByPrefix(prefix string) error {
	all := coordinator.Range{Kind: r.kind, From: prefix, To: prefix + "\xff", Limit: chunklist.MaxRemovedChunks}
	var ops []coordinator.Op
	for more := true; more && all.Limit > 0; more = all.From != "" {
		got, err := r.call.Read(coordinator.Query{Key: r.key, Ranges: []coordinator.Range{all}}, r.kind)
		if err != nil {
			return err
		}
		for _, i := range got.Pages[0].Items {
			ops = append(ops, coordinator.Op{Verb: coordinator.VerbRemove, Item: coordinator.Item{Kind: r.kind, Name: i.Name}})
		}
		all.From, all.Limit = got.Pages[0].Next, chunklist.MaxRemovedChunks-len(ops)
	}
	_, err := r.call.Apply(r.key, ops...)
	return err
}
