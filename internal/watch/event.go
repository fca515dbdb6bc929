package watch

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Event carries the current state of a key that has changed.
type Event struct {
	Key string
	// Result has the key's values and causal context. The data of values larger than [kv.InlineLimit] is not
	// read.
	Result coordinator.GetResult
	// Kinds lists the types of the collections stored under the key.
	Kinds []kv.ItemKind
	// Reset tells the client to discard its state, because events for all existing keys follow. No other
	// field is set.
	Reset bool
	// Synced tells the client that it has caught up; see [Query.Synced]. No other field is set.
	Synced bool
	// ExpiredAt is set if the key is gone because its TTL ran out. It is in Unix milliseconds of hybrid time.
	ExpiredAt int64

	expires int64 // earliest upcoming expiry of the key or of one of its values; 0 means never
	// isPresumed is true if the read found no trace of the change, which was then taken for a garbage-collected delete. It may instead
	// be a former leader's uncommitted write. That can still take effect when a repair copies it to the other replicas.
	isPresumed bool
}

// noteExpiry lowers e.expires to the given expiry time, or sets it if it is unset. It ignores the time 0,
// which means never.
func (e *Event) noteExpiry(at int64) {
	if at != 0 && (e.expires == 0 || at < e.expires) {
		e.expires = at
	}
}

// Gone reports whether the key has neither a value nor a collection.
func (e *Event) Gone() bool {
	return !e.Reset && !e.Synced && len(e.Result.Values) == 0 && len(e.Kinds) == 0
}

// size estimates the event's memory use in bytes.
func (e *Event) size() int {
	n := 256 + len(e.Key)
	for _, v := range e.Result.Values {
		n += 256 + len(v.Data)
	}
	return n
}

const (
	maxConcurrentReads = 32
	readTimeout        = 5 * time.Second
	// maxItemsPerChange limits the work for one change event of a collection, such as a set or hash. Before
	// the event is sent, each changed item is read, so that read repair brings it to a quorum. If more items
	// than this have changed, only the first is read.
	maxItemsPerChange = 16
	// MaxReportedItems is the number of changed items of one collection after which a scan need not report more.
	MaxReportedItems = maxItemsPerChange + 1
)

// readChanges reads the current state of the changed keys, several at a time. It returns one element for each
// change, which is nil if the change is not visible to clients.
func (w *Hub) readChanges(ctx context.Context, changes []*change) ([]*Event, error) {
	events := make([]*Event, len(changes))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentReads)
	for i, c := range changes {
		group.Go(func() (err error) {
			w.yieldToSim(c.key.Name, 0)
			if events[i], err = w.readEvent(ctx, c); err != nil {
				return &readError{key: c.key, err: err}
			}
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	return events, nil
}

// readEvents reads the current state of the changed keys, and returns an event for each change that is
// visible to clients.
func (f *feed) readEvents(ctx context.Context, changes []*change) ([]*Event, error) {
	events, err := f.readChanges(ctx, changes)
	return slices.DeleteFunc(events, func(e *Event) bool { return e == nil }), err
}

// readEvent reads the current state of a changed key, and returns it as an event. The state is at least as
// new as the reported change, and as any read that finished before this call. The event is nil if the key
// does not exist and nothing shows that it was deleted or has expired.
func (w *Hub) readEvent(ctx context.Context, c *change) (*Event, error) {
	e := &Event{Key: c.key.Name}
	own := kv.News{Key: c.key}
	if i := slices.IndexFunc(c.records, func(n kv.News) bool { return n.Key.Kind == 0 }); i >= 0 {
		own = c.records[i]
	}
	items := slices.ContainsFunc(c.records, func(n kv.News) bool { return n.Key.Kind != 0 })
	removed, err := w.readItems(ctx, c)
	if err == nil {
		e.Result, err = w.getRecord(ctx, own, c.holders)
	}
	if err != nil {
		return nil, err
	}
	for _, v := range e.Result.Values {
		e.noteExpiry(v.Value.Expires)
	}
	if !items && len(e.Result.Values) > 0 {
		return e, w.addKindsBesideValue(ctx, own, e)
	}
	absence, err := w.queryKey(ctx, own, e)
	if err != nil {
		return nil, err
	}
	if !e.Gone() {
		return e, w.addKindsBesideValue(ctx, own, e)
	}
	e.ExpiredAt, e.isPresumed = expiredAt(absence, items), c.isCollected(absence)
	if e.ExpiredAt == 0 && !removed && !e.isPresumed && !showsDelete(absence) {
		return nil, nil //nolint:nilnil // the change is not visible to clients
	}
	return e, nil
}

// isCollected reports whether the tombstones of a missing key, or of its items, have been garbage-collected since a node
// reported the change.
func (c *change) isCollected(a *coordinator.Absence) bool {
	hasItems := slices.ContainsFunc(a.Items, func(n coordinator.ItemCount) bool { return n.Records > 0 })
	return slices.ContainsFunc(c.records, func(n kv.News) bool {
		if n.Key.Kind == 0 {
			return len(n.Clock) > 0 && a.Own.Absent()
		}
		return len(n.Clock) > 0 && !hasItems
	})
}

// addKindsBesideValue sets e.Kinds if the key has a value. Neither the value's record nor [Hub.queryKey] shows the
// collections of such a key.
func (w *Hub) addKindsBesideValue(ctx context.Context, own kv.News, e *Event) error {
	if len(e.Result.Values) == 0 {
		return nil
	}
	kinds, err := w.reader.KindsOf(ctx, w.readOptions(own), own.Key)
	e.Kinds = slices.DeleteFunc(kinds, func(kind kv.ItemKind) bool { return kind == 0 })
	return err
}

// readItems reads the changed elements of a collection, such as the fields of a hash, and reports whether any
// of them has been removed. If too many have changed, it reads only one, which tells a new collection from a collected one.
//
// The reads also trigger read repair, which brings each change to a quorum of replicas. A later query of the
// whole collection is therefore certain to see the changes.
func (w *Hub) readItems(ctx context.Context, c *change) (removed bool, err error) {
	for _, n := range c.records {
		if n.Key.Kind == 0 {
			continue
		}
		got, err := w.getRecord(ctx, n, c.holders)
		if err != nil {
			return false, err
		}
		if removed = removed || got.Deleted; c.truncated {
			break
		}
	}
	return removed, nil
}

// expiredAt returns the time at which a missing key expired, or 0 if the key is missing for another reason.
// It looks for signs of a delete first, because an old expiry time can remain in the record of a key that was
// later recreated and deleted.
//
// itemsChanged is true if elements of a collection under the key, such as set members, were just written.
// That is one such sign: a delete writes to the elements, and an expiry does not.
func expiredAt(a *coordinator.Absence, itemsChanged bool) int64 {
	var hasValue, hasItems, hidesItems bool
	for _, v := range a.Own.Live {
		if v.Value.Kind == kv.KindTombstone && v.Value.Stamp >= a.Cutoff {
			return 0
		}
		hasValue = hasValue || v.Value.Kind == kv.KindValue || v.Value.Kind == kv.KindTotal
	}
	for _, n := range a.Items {
		if n.Last >= a.Cutoff {
			return 0
		}
		hasItems, hidesItems = hasItems || n.Records > 0, hidesItems || n.Shown > 0
	}
	if a.Cutoff == 0 || hasItems && !hidesItems && (!hasValue || itemsChanged) {
		return 0
	}
	return a.Cutoff.Time().UnixMilli()
}

// showsDelete reports whether the replicas hold evidence, such as a tombstone, that a missing key was
// deleted. Without evidence, clients get no delete event, because a missing key's record can also change for
// two other reasons:
//
//   - A linearizable bucket has updated its internal bookkeeping.
//   - A collection is being created, and its items have not arrived yet. They will cause an event of their
//     own.
func showsDelete(a *coordinator.Absence) bool {
	// True if a set-if-absent write lost against a concurrent one and was rolled back. A notice adds only a marker.
	withdrawn := slices.ContainsFunc(a.Own.Clock, func(d vclock.Dot) bool { return !d.IsMarker() }) && len(a.Own.Live) == 0 && a.Cutoff == 0
	return withdrawn || hasExpiryReplacedDelete(a.Own) ||
		slices.ContainsFunc(a.Own.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindTombstone }) ||
		slices.ContainsFunc(a.Items, func(n coordinator.ItemCount) bool { return !n.Known || n.Records > n.Shown })
}

// hasExpiryReplacedDelete reports whether the record of a missing key holds an expiry, and has held something else before.
// Without homes, a request finds that the key exists, a delete removes the key, and the request's expiry then replaces the
// tombstone, if its coordinator runs release 0.7. A watcher that has not read the key in between would
// otherwise keep it.
func hasExpiryReplacedDelete(r kv.Record) bool {
	hasReplaced := slices.ContainsFunc(r.Clock, func(d vclock.Dot) bool { return !d.IsMarker() && (d.Counter > 1 || !r.Holds(d)) })
	return hasReplaced && r.Home == nil && r.Told() != 0
}

// readOptions returns the options for a quorum read of a changed record. If the record was written with a
// higher replication factor than the bucket's, the read uses that factor, because quorums over different
// replica sets may disagree.
func (w *Hub) readOptions(n kv.News) coordinator.Options {
	o := coordinator.Options{R: coordinator.Quorum, Timeout: min(w.addDistance(readTimeout), coordinator.MaxTimeout)}
	if copies := int(n.NMax); copies > len(w.nodes.Owners(n.Key.Bucket, w.nodes.Partition(n.Key))) {
		o.N = copies
	}
	return o
}

func (w *Hub) getRecord(ctx context.Context, n kv.News, holders []kv.NodeID) (coordinator.GetResult, error) {
	g := coordinator.Get{
		Key: n.Key, Options: w.readOptions(n), Floor: n.Clock, Monotonic: true, NoValues: true,
		MayHoldFloor: func(id kv.NodeID) bool { return slices.Contains(holders, id) },
	}
	got, err := w.reader.Get(ctx, g)
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == kv.CodeStale && n.NMax > 0 && ctx.Err() == nil {
		g.N = int(n.NMax) // retry with the record's replication factor, which may be lower than the bucket's
		got, err = w.reader.Get(ctx, g)
	}
	// The reported record may have been garbage-collected, and the key written again with a lower replication factor.
	if few, ok := errors.AsType[*coordinator.FewReplicasError](err); ok {
		g.N = few.N
		got, err = w.reader.Get(ctx, g)
	}
	return got, err
}

// queryKey fills in the parts of the event e that a plain Get does not return. These are the types of the
// key's collections, and the value of a counter that consists only of increments. If the key is missing, the
// returned Absence describes what is left of it on the replicas, such as tombstones.
func (w *Hub) queryKey(ctx context.Context, own kv.News, e *Event) (*coordinator.Absence, error) {
	l := coordinator.Query{Key: own.Key, Options: w.readOptions(own), NoValues: true, Kinds: true, Absence: new(coordinator.Absence)}
	looked, err := w.reader.Query(ctx, l)
	if err != nil {
		return nil, err
	}
	e.noteExpiry(looked.Expiry)
	if own := looked.Own; own.Exists && len(e.Result.Values) == 0 {
		v := coordinator.Value{Data: own.Data}
		v.Value = kv.Sibling{
			Kind: kv.KindValue, ContentType: own.ContentType, Meta: own.Meta, Stamp: own.Stamp, Expires: looked.Expiry,
			Length: uint64(len(own.Data)),
		}
		e.Result.Values = []coordinator.Value{v}
	}
	e.Kinds = looked.Kinds
	return l.Absence, nil
}

// change combines the nodes' reports that the records of one key have changed. Its size is bounded, however
// many collection items of the key have changed.
type change struct {
	key kv.Key
	// records has one entry for each of the key's records that changed: the main record, and up to
	// maxItemsPerChange collection items. An entry combines what all nodes have reported about that record.
	records   []kv.News
	digests   []uint64 // a hash of each changed record version; nil if there are too many to track
	truncated bool     // the list of changed records is incomplete, because it reached maxItemsPerChange
	// at is the sequence number that the reporting node gave to the key's last change. It is valid only if
	// all reports came from one node, because each node numbers its changes separately.
	at kv.Moment
	// origins is set if this change is a duplicate: every replica reports the same write, but only the first
	// report causes an event. For each changed record, origins names the node that reported it first.
	origins  []origin
	logIndex int // index of the change in the bucket's log of recent events
	// unread is true if the feed has logged the change without reading the key, because no client watched it.
	unread bool
	// holders lists the nodes that may have the change although a quorum lacks it. If they lack it too, it has been
	// garbage-collected. The slice is shared and immutable.
	holders []kv.NodeID
}

// add merges a node's report of a changed record into c.
func (c *change) add(n kv.News) {
	c.at = max(c.at, n.At)
	switch i := slices.IndexFunc(c.records, func(r kv.News) bool { return r.Key == n.Key }); {
	case i >= 0:
		r := &c.records[i]
		r.Clock, r.NMax = r.Clock.Merge(n.Clock), max(r.NMax, n.NMax)
	case n.Key.Kind == 0 || len(c.records) < maxItemsPerChange:
		c.records = append(c.records, n)
	default:
		c.truncated, c.digests = true, nil
	}
	if n.Digest != 0 && !c.truncated {
		c.digests = append(c.digests, n.Digest)
	}
}

// AppendChange appends the changed record n to a list of changes, and returns the list. To bound the list's
// size, it keeps only the first few items of each collection. That is enough, because a watcher gets one
// event for the whole key. The items of a collection must be appended consecutively.
func AppendChange(news []kv.News, n kv.News) []kv.News {
	if n.Key.Kind == kv.ItemReceipt {
		return news
	}
	if i := len(news) - MaxReportedItems; i >= 0 && news[i].Key.Name == n.Key.Name && news[i].Key.Kind == n.Key.Kind {
		last := &news[len(news)-1]
		last.At = max(last.At, n.At)
		return news
	}
	return append(news, n)
}

// isWatched reports whether a change of the record k produces an event for a client that watches prefix.
// Receipts, the internal records that deduplicate retried increments, never do.
func isWatched(k kv.Key, prefix string) bool {
	return k.Kind != kv.ItemReceipt && strings.HasPrefix(k.Name, prefix)
}

// groupByKey merges the reports of changed records into one change per key, ordered by each key's last
// report.
func groupByKey(news []kv.News, prefix string) []*change {
	byName, order := make(map[string]*change), []*change(nil)
	for _, n := range slices.Backward(news) {
		if !isWatched(n.Key, prefix) {
			continue
		}
		c := byName[n.Key.Name]
		if c == nil {
			c = &change{key: n.Key.Own()}
			byName[n.Key.Name], order = c, append(order, c)
		}
		c.add(n)
	}
	slices.Reverse(order)
	return order
}
