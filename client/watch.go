package client

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
)

// Watch says what of a bucket is watched. The zero Watch asks for all keys, and begins with the keys that exist.
type Watch struct {
	Prefix string // of the names of the keys
	// Cursor is that of the last event that the program has dealt with, of an earlier watch of the
	// same bucket and prefix, through any node.
	Cursor string
	// Now leaves out what is there already, if there is no Cursor.
	Now bool
}

// Event says what a key is now.
type Event struct {
	// Object is what [Client.Get] would return. It has no siblings if the key has no value.
	Object

	Key Key
	// Holds lists the kinds of items that stand under the key, such as "set".
	Holds []string
	// Deleted says that nothing stands under the key any more.
	Deleted bool
	// Expired is set together with Deleted if the key is gone because its TTL ran out.
	Expired bool
	// Reset says that what was told before is void: all that there is follows. There is no key then.
	Reset bool
	// Cursor is where another watch goes on behind this event. It may tell the last events again.
	Cursor string
}

// Watch goes over the keys of a bucket as they change. Each key that changes comes at least once after
// its last change; changes in quick succession come as one, and there is no order between keys. It goes
// on at other nodes when one fails, until ctx ends or the loop does. An error is the last that the loop
// is given.
//
//nolint:gocognit // one loop, whose ends are many
func (c *Client) Watch(ctx context.Context, bucket string, w Watch) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		if err := (kv.Key{Bucket: bucket, Name: "-"}).Validate(); err != nil { // any name will do
			yield(Event{}, &Error{Op: opWatch, Key: kv.Key{Bucket: bucket}, Err: err})
			return
		}
		for {
			page, err := c.changes(ctx, bucket, w)
			if err == nil {
				page.Events, err = c.fetchLargeValues(ctx, bucket, page.Events)
			}
			if err != nil && ctx.Err() == nil && passes(err) {
				c.cfg.OnRetry(err)
				if c.sleep(ctx, c.jitter(maxWait)) == nil {
					continue
				}
			}
			if err != nil {
				yield(Event{}, err)
				return
			}
			for i := range page.Events {
				if !yield(page.event(bucket, w.Cursor, i), nil) {
					return
				}
			}
			w.Cursor = page.Cursor
		}
	}
}

const (
	opWatch   = "watch"
	watchTime = 30 * time.Second // that a node may wait for a change
)

// changesJSON are the next events, and the cursor behind them.
type changesJSON struct {
	Events []eventJSON `json:"events"`
	Cursor string      `json:"cursor"`
}

type eventJSON struct {
	Key     jsontext.Text `json:"key"`
	Values  []valueJSON   `json:"values"`
	Holds   []string      `json:"holds"`
	Deleted bool          `json:"deleted"`
	Expired bool          `json:"expired"`
	Context string        `json:"context"`
	Reset   bool          `json:"reset"`

	object *Object // as it was read, if the event left out a value
}

type valueJSON struct {
	Data        *jsontext.Text    `json:"data"`
	ContentType string            `json:"content_type"`
	Meta        map[string]string `json:"meta"`
	Expires     time.Time         `json:"expires"`
}

func (c *Client) changes(ctx context.Context, bucket string, w Watch) (p changesJSON, err error) {
	q := query{}
	q.set("wait", watchTime.String(), true)
	q.set("prefix", w.Prefix, w.Prefix != "")
	q.set("since", w.Cursor, w.Cursor != "")
	q.set("from", "now", w.Now && w.Cursor == "")
	req := request{
		op: opWatch, method: http.MethodGet, key: kv.Key{Bucket: bucket}, path: "/watch/" + bucket, query: url.Values(q),
		deadline: deadline(watchTime),
	}
	ans, err := c.do(ctx, req)
	if err != nil {
		return p, err
	}
	if err := json.Unmarshal(ans.body, &p); err != nil {
		return p, &Error{Op: req.op, Key: req.key, Attempts: 1, Err: fmt.Errorf("read the events: %w", err)}
	}
	return p, nil
}

// fetchLargeValues reads the values that events leave out. Such a read may be newer than the rest of the page, so only the
// last event of that key is kept. If the value is gone by now, the event is dropped: a later one says what became of the key.
func (c *Client) fetchLargeValues(ctx context.Context, bucket string, events []eventJSON) ([]eventJSON, error) {
	last := make(map[jsontext.Text]int, len(events))
	for i := range events {
		last[events[i].Key] = i
	}
	kept := make([]eventJSON, 0, len(events))
	for i, e := range events {
		if slices.ContainsFunc(e.Values, func(v valueJSON) bool { return v.Data == nil }) {
			if last[e.Key] != i {
				continue
			}
			o, err := c.getMonotonic(ctx, Key{Bucket: bucket, Name: string(e.Key)}, e.Context)
			if IsNotFound(err) {
				continue
			}
			if err != nil {
				return nil, err
			}
			e.object = &o
		}
		kept = append(kept, e)
	}
	return kept, nil
}

// getMonotonic reads a key so that no later event shows an older value. A key that was written with too few replicas for
// such a read gets an ordinary one.
func (c *Client) getMonotonic(ctx context.Context, key Key, seen string) (Object, error) {
	o, err := c.Get(ctx, key, Read{Context: seen, R: "quorum", Monotonic: true})
	if e := kvError(err); e != nil && e.Code == kv.CodeStale {
		return c.Get(ctx, key, Read{Context: seen})
	}
	return o, err
}

// event returns one of the events. All but the last come with the cursor from before them.
func (p changesJSON) event(bucket, before string, i int) Event {
	in := p.Events[i]
	e := Event{Holds: in.Holds, Deleted: in.Deleted, Expired: in.Expired, Reset: in.Reset, Cursor: before}
	if i == len(p.Events)-1 {
		e.Cursor = p.Cursor
	}
	if e.Reset {
		return e
	}
	e.Key = Key{Bucket: bucket, Name: string(in.Key)}
	if in.object != nil {
		e.Object = *in.object
		return e
	}
	e.Context = in.Context
	for _, v := range in.Values {
		e.Siblings = append(e.Siblings, Sibling{
			Value: Value{Data: []byte(*v.Data), ContentType: v.ContentType, Meta: v.Meta}, Expires: v.Expires,
		})
	}
	return e
}

// passes reports whether an error may pass by itself: the cluster cannot be reached, or is busy.
func passes(err error) bool {
	e := kvError(err)
	if e == nil {
		return true
	}
	switch e.Code { //nolint:exhaustive // all others need somebody to do something
	case kv.CodeNotReady, kv.CodeOverloaded, kv.CodeQuorumUnreached, kv.CodeTimeout, kv.CodeInternal, kv.CodeStale:
		return true
	}
	return false
}
