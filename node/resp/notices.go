package resp

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/deadline"
	watching "github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
)

// This file has clients hear of keys that change, as messages of the channels __keyspace@N__:KEY and
// __keyevent@N__:EVENT. Each node watches the databases to which its own clients listen, for the changes
// of all nodes. Nobody need switch that on.

// Watcher tells which keys change.
type Watcher interface {
	// Watch is [watching.Watches.Follow].
	Watch(ctx context.Context, q watching.Query, from watching.Cursor, take func([]*watching.Event, watching.Cursor) error) error
}

const (
	noticeMark = "__key"
	// noticeTime is how long a client waits at most for its database to be watched.
	noticeTime  = 2 * time.Second
	noticePause = time.Second
)

func noticeChannels(db int) [2]string {
	return [2]string{fmt.Sprintf("__keyspace@%d__:", db), fmt.Sprintf("__keyevent@%d__:", db)}
}

// notices watch databases. The zero notices are ready.
type notices struct {
	Ctx       context.Context // canceled when the server stops
	Watcher   Watcher         // nil disables notifications
	Clock     *kv.Clock
	Databases int // number of databases
	// Bucket returns the bucket that currently holds a database.
	Bucket func(db int) string
	// Deliver sends a message to the local subscribers of the channel, and of the matching patterns that begin with
	// patternPrefix.
	Deliver func(bucket string, channel, message []byte, patternPrefix string) int
	// HasSubscribers reports whether a local client has subscribed to notifications for a database.
	HasSubscribers func(db int) bool

	mu        sync.Mutex
	notifiers map[int]*notifier // by database
	running   sync.WaitGroup
}

// notifier turns the events of one database into keyspace notifications.
type notifier struct {
	parent *notices
	db     int
	began  chan struct{} // closed once the database is watched
	wanted time.Time     // when a client last subscribed; guarded by notices.mu

	bucket  string
	expired expiryFilter
}

// expiryFilter lets each expiry pass once. Watchers may get an event again, for example after a node has restarted, but
// Redis clients use "expired" as a timer.
type expiryFilter struct {
	start  int64                  // expiries before the first subscription do not pass
	passed [2]map[uint64]struct{} // hashes of key and time; the older generation is dropped when the newer one is full
}

const expiriesPerGeneration = 64 << 10

// admit reports whether the expiry of a key at the given time is news.
func (f *expiryFilter) admit(key string, at int64) bool {
	id := xxhash.Sum64String(key) + uint64(at)
	_, recent := f.passed[0][id]
	if _, old := f.passed[1][id]; recent || old || at < f.start {
		return false
	}
	if f.passed[0] == nil || len(f.passed[0]) >= expiriesPerGeneration {
		f.passed[0], f.passed[1] = make(map[uint64]struct{}), f.passed[0]
	}
	f.passed[0][id] = struct{}{}
	return true
}

// concerns reports whether a channel or pattern may be one of the notices of a database. A subscriber to all
// channels is sent no notices.
func concerns(name string, pattern bool, db int) bool {
	if !strings.HasPrefix(name, noticeMark) {
		return false
	}
	if i := strings.IndexAny(name, `*?[\`); pattern && i >= 0 {
		name = name[:i]
	}
	for _, channel := range noticeChannels(db) {
		if strings.HasPrefix(name, channel) || pattern && strings.HasPrefix(channel, name) {
			return true
		}
	}
	return false
}

// heed has the databases watched of which a client begins to hear, and waits until they are.
func (n *notices) heed(ctx context.Context, names [][]byte, pattern bool) {
	ctx, cancel := context.WithTimeout(ctx, noticeTime)
	defer cancel()
	for db := range n.Databases {
		for _, name := range names {
			if n.Watcher == nil || !concerns(string(name), pattern, db) {
				continue
			}
			select {
			case <-n.begin(db):
			case <-ctx.Done():
			}
			break
		}
	}
}

// begin makes sure that a database is watched. The channel is closed once it is.
func (n *notices) begin(db int) <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	r := n.notifiers[db]
	if r == nil {
		if n.Ctx.Err() != nil {
			return nil
		}
		if n.notifiers == nil {
			n.notifiers = make(map[int]*notifier)
		}
		r = &notifier{parent: n, db: db, began: make(chan struct{}), expired: expiryFilter{start: n.Clock.Time().UnixMilli()}}
		n.notifiers[db] = r
		n.running.Go(r.run)
	}
	r.wanted = time.Now()
	return r.began
}

// stopIfUnused unregisters a notifier to which nobody listens, and reports whether it did. A client that has just
// subscribed may not be in the hub yet.
func (n *notices) stopIfUnused(r *notifier) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if time.Since(r.wanted) < 2*noticeTime || n.HasSubscribers(r.db) {
		return false
	}
	delete(n.notifiers, r.db)
	return true
}

var (
	errUnheard    = errors.New("nobody listens any more")
	errWatchAgain = errors.New("the watch must start again")
)

// run watches the database while clients listen.
func (r *notifier) run() {
	n, began := r.parent, sync.OnceFunc(func() { close(r.began) })
	defer began()
	for n.Ctx.Err() == nil {
		r.bucket = r.parent.Bucket(r.db)
		q := watching.Query{Bucket: r.bucket, Now: true}
		err := n.Watcher.Watch(n.Ctx, q, watching.Cursor{}, func(events []*watching.Event, _ watching.Cursor) error {
			began()
			return r.notify(events)
		})
		switch {
		case errors.Is(err, errUnheard), n.stopIfUnused(r):
			return
		case !errors.Is(err, errWatchAgain):
			_ = deadline.Sleep(n.Ctx, noticePause)
		}
	}
}

// notify sends the two messages of each event.
func (r *notifier) notify(events []*watching.Event) error {
	channels := noticeChannels(r.db)
	for _, e := range events {
		if e.Reset { // every key would follow, changed or not
			return errWatchAgain
		}
		if e.ExpiredAt != 0 && !r.expired.admit(e.Key, e.ExpiredAt) {
			continue
		}
		what := noticeOf(e)
		r.parent.Deliver(r.bucket, []byte(channels[0]+e.Key), []byte(what), noticeMark)
		r.parent.Deliver(r.bucket, []byte(channels[1]+what), []byte(e.Key), noticeMark)
	}
	switch {
	case r.parent.stopIfUnused(r):
		return errUnheard
	case r.parent.Bucket(r.db) != r.bucket:
		return errWatchAgain
	}
	return nil
}

// heeds reports whether a client listens to notices of a database.
func (h *Hub) heeds(db int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	for kind, names := range h.listeners {
		for name := range names {
			if concerns(name, kind == 1, db) {
				return true
			}
		}
	}
	return false
}

var noticesOfItems = map[kv.ItemKind]string{
	kv.ItemSet: "sadd", kv.ItemHash: "hset", kv.ItemZSet: "zadd", kv.ItemList: "rpush", kv.ItemStream: "xadd",
}

// noticeOf names a change by what it left, as the command that is used most for that.
func noticeOf(e *watching.Event) string {
	switch {
	case len(e.Kinds) > 0:
		return noticesOfItems[e.Kinds[0]]
	case !e.Gone():
		return "set"
	case e.ExpiredAt != 0:
		return "expired"
	}
	return "del"
}

// Wait blocks until all watches have ended. They end when Ctx is canceled.
func (n *notices) Wait() { n.running.Wait() }
