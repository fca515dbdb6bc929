package resp

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	watching "github.com/starling-kv/starling/watch"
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
	mu      sync.Mutex
	began   map[int]chan struct{} // by database that is watched: closed once that has begun
	running sync.WaitGroup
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
func (s *Server) heed(ctx context.Context, names [][]byte, pattern bool) {
	ctx, cancel := context.WithTimeout(ctx, noticeTime)
	defer cancel()
	for db := range s.Buckets {
		for _, name := range names {
			if s.Watcher == nil || !concerns(string(name), pattern, db) {
				continue
			}
			select {
			case <-s.notices.begin(s, db):
			case <-ctx.Done():
			}
			break
		}
	}
}

func (n *notices) begin(s *Server, db int) <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	if began := n.began[db]; began != nil || s.base.Err() != nil {
		return began
	}
	if n.began == nil {
		n.began = make(map[int]chan struct{})
	}
	began := make(chan struct{})
	n.began[db] = began
	n.running.Go(func() { n.run(s, db, sync.OnceFunc(func() { close(began) })) })
	return began
}

// run watches a database while clients listen.
func (n *notices) run(s *Server, db int, began func()) {
	defer began()
	since := time.Now() // the client that it is for may not listen yet
	for s.base.Err() == nil {
		name := s.database(s.Properties.Table(), db)
		q := watching.Query{Bucket: name, Now: true}
		_ = s.Watcher.Watch(s.base, q, watching.Cursor{}, func(events []*watching.Event, _ watching.Cursor) error {
			began()
			for _, e := range events {
				s.notice(db, name, e)
			}
			if time.Since(since) > 2*noticeTime && !s.Hub.heeds(db) || s.database(s.Properties.Table(), db) != name {
				return errUnheard
			}
			return nil
		}) // whatever ended it, it begins anew while somebody listens
		if n.ends(s, db, since) {
			return
		}
		_ = deadline.Sleep(s.base, noticePause)
	}
}

var errUnheard = errors.New("nobody listens any more")

// ends reports whether nobody listens, and notes that the database is not watched then.
func (n *notices) ends(s *Server, db int, since time.Time) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if s.Hub.heeds(db) || time.Since(since) < 2*noticeTime {
		return false
	}
	delete(n.began, db)
	return true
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

// notice sends the two messages of a change.
func (s *Server) notice(db int, bucket string, e *watching.Event) {
	what := noticeOf(e)
	if what == "" {
		return
	}
	channels := noticeChannels(db)
	s.Hub.Deliver(bucket, []byte(channels[0]+e.Key), []byte(what))
	s.Hub.Deliver(bucket, []byte(channels[1]+what), []byte(e.Key))
}

var noticesOfItems = map[kv.ItemKind]string{
	kv.ItemSet: "sadd", kv.ItemHash: "hset", kv.ItemZSet: "zadd", kv.ItemList: "rpush", kv.ItemStream: "xadd",
}

// noticeOf names a change by what it left, as the command that is used most for that.
func noticeOf(e *watching.Event) string {
	switch {
	case e.Reset:
		return ""
	case len(e.Kinds) > 0:
		return noticesOfItems[e.Kinds[0]]
	case !e.Gone():
		return "set"
	case e.Got.Deleted || len(e.Got.Token.Floor) == 0:
		return "del"
	}
	return "expired"
}
