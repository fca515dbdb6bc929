package txn

import (
	"context"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// Group buffers the writes of an atomic command or script to a key group, which is a set of keys that can
// change together atomically. It has one [WriteBuffer] for each key. It is not safe for concurrent use.
type Group struct {
	txn     *coordinator.Txn
	buffers map[kv.Key]*groupBuffer
	order   []*groupBuffer // the buffers in the order of their first use

	tombstoneBytes int // shared by the buffers

	// Pending and Savepoint are called after each command of a batch, so each visits only the buffers that were used since its last call.
	ops, size          int
	uncounted, unsaved []*groupBuffer
}

// KeyBytes is the memory of a key's buffer and transaction, apart from its name and its values.
const KeyBytes = 3700

// groupBuffer is the buffer of one key, with its share of the group's totals.
type groupBuffer struct {
	WriteBuffer

	countedOps, countedSize int
	isUncounted, isUnsaved  bool
}

func (g *Group) markUsed(buf *groupBuffer) {
	if !buf.isUncounted {
		buf.isUncounted, g.uncounted = true, append(g.uncounted, buf)
	}
	if !buf.isUnsaved {
		buf.isUnsaved, g.unsaved = true, append(g.unsaved, buf)
	}
}

// NewGroup returns a Group without buffered writes. t must be a transaction on the special key that stands
// for the whole key group.
func NewGroup(t *coordinator.Txn) *Group { return &Group{txn: t, buffers: map[kv.Key]*groupBuffer{}} }

// bufferFor returns the write buffer of a key, and creates it on first use. It fails if the key is not among
// the keys that g can change atomically.
func (g *Group) bufferFor(key kv.Key) (*WriteBuffer, error) {
	buf := g.buffers[key]
	if buf != nil {
		g.markUsed(buf)
		return &buf.WriteBuffer, nil
	}
	if group, ok := key.Group(); !ok || group != g.txn.Key {
		return nil, errOtherGroup(key)
	}
	if err := g.txn.ReserveMemory(KeyBytes + len(key.Name)); err != nil {
		return nil, err
	}
	t, err := g.txn.At(key)
	if err != nil {
		return nil, err
	}
	buf = &groupBuffer{WriteBuffer: WriteBuffer{source: t, key: key, clock: t.Clock, tombstoneBytes: &g.tombstoneBytes}}
	g.buffers[key], g.order = buf, append(g.order, buf)
	g.markUsed(buf)
	return &buf.WriteBuffer, nil
}

// Commit stores the buffered writes of all keys atomically. The group cannot be used afterward.
func (g *Group) Commit(ctx context.Context) error {
	// Shortcut: a transaction that used only its own key, and no other key of the group, is committed like a
	// single-key transaction. This is the usual case in a bucket with [kv.GroupSlot].
	if len(g.order) == 1 && g.order[0].key == g.txn.Key {
		return g.order[0].Commit(ctx)
	}
	changes := make([]coordinator.Change, 0, len(g.order))
	for _, buf := range g.order {
		if !buf.opened {
			continue
		}
		if ops, readSet := buf.collectOps(); len(ops) > 0 {
			changes = append(changes, coordinator.Change{Key: buf.key, Ops: ops, Expiry: readSet.Expiry})
		}
	}
	if len(changes) == 0 {
		return nil
	}
	*g = Group{txn: g.txn} // the commit needs the memory
	return g.txn.MutateAll(ctx, changes)
}

// Savepoint calls [WriteBuffer.Savepoint] for all keys, and reports whether any of them has changed.
func (g *Group) Savepoint() (changed bool) {
	for _, buf := range g.unsaved {
		changed, buf.isUnsaved = buf.Savepoint() || changed, false
	}
	g.unsaved = g.unsaved[:0]
	return changed
}

// Rollback discards all writes since the last [Group.Savepoint].
func (g *Group) Rollback() {
	for _, buf := range g.unsaved {
		buf.Rollback()
		g.markUsed(buf)
	}
}

// Pending returns the sum of [WriteBuffer.Pending] over all keys.
func (g *Group) Pending() (ops, size int) {
	for _, buf := range g.uncounted {
		n, bytes := buf.Pending()
		g.ops, g.size = g.ops+n-buf.countedOps, g.size+bytes-buf.countedSize
		buf.countedOps, buf.countedSize, buf.isUncounted = n, bytes, false
	}
	g.uncounted = g.uncounted[:0]
	return g.ops, g.size
}

// Query calls [WriteBuffer.Query] on the buffer of the request's key.
func (g *Group) Query(ctx context.Context, q coordinator.Query) (got coordinator.QueryResult, err error) {
	buf, err := g.bufferFor(q.Key)
	if err != nil {
		return got, err
	}
	return buf.Query(ctx, q)
}

// Mutate calls [WriteBuffer.Mutate] on the buffer of the request's key.
func (g *Group) Mutate(ctx context.Context, m coordinator.Mutation) (done coordinator.MutationResult, err error) {
	buf, err := g.bufferFor(m.Key)
	if err != nil {
		return done, err
	}
	return buf.Mutate(ctx, m)
}

// Clear calls [WriteBuffer.Clear] on the buffer of the request's key.
func (g *Group) Clear(ctx context.Context, m coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error) {
	buf, err := g.bufferFor(m.Key)
	if err != nil {
		return 0, err
	}
	return buf.Clear(ctx, m, kinds...)
}

// KindsOf calls [WriteBuffer.KindsOf] on the buffer of key.
func (g *Group) KindsOf(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	buf, err := g.bufferFor(key)
	if err != nil {
		return nil, err
	}
	return buf.KindsOf(ctx, o, key)
}

// ByScore calls [WriteBuffer.ByScore] on the buffer of the request's key.
func (g *Group) ByScore(ctx context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error) {
	buf, err := g.bufferFor(q.Key)
	if err != nil {
		return nil, false, err
	}
	return buf.ByScore(ctx, q)
}

// CountScores calls [WriteBuffer.CountScores] on the buffer of the request's key.
func (g *Group) CountScores(ctx context.Context, q coordinator.ScoreQuery) (uint64, error) {
	buf, err := g.bufferFor(q.Key)
	if err != nil {
		return 0, err
	}
	return buf.CountScores(ctx, q)
}

// Count calls [WriteBuffer.Count] on the buffer of key.
func (g *Group) Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error) {
	buf, err := g.bufferFor(key)
	if err != nil {
		return 0, err
	}
	return buf.Count(ctx, o, key, kind)
}

// List returns a page of a bucket's keys. All keys of the bucket must form one key group, so that they change
// together atomically. The page reflects the buffered writes, and may exceed l.Limit.
func (g *Group) List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error) {
	page, err := g.txn.List(ctx, l)
	if err != nil {
		return page, err
	}
	page.Keys = slices.DeleteFunc(page.Keys, func(k coordinator.ListedKey) bool {
		buf := g.buffers[kv.Key{Bucket: l.Bucket, Name: k.Name}]
		return buf != nil && buf.opened
	})
	for _, buf := range g.order {
		name := buf.key.Name
		if !buf.opened || !strings.HasPrefix(name, l.Prefix) || name <= l.After || page.Next != "" && name > page.Next {
			continue
		}
		kinds, err := buf.visibleKinds(ctx)
		if err != nil {
			return coordinator.ListResult{}, err
		}
		if len(kinds) > 0 {
			page.Keys = append(page.Keys, coordinator.ListedKey{Presence: message.PresenceOf(kinds), Name: name})
		}
	}
	slices.SortFunc(page.Keys, func(a, b coordinator.ListedKey) int { return strings.Compare(a.Name, b.Name) })
	return page, nil
}
