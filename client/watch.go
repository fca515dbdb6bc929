package client

import (
	"context"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// Watch holds the options for [Client.Watch]. The zero Watch selects all keys of the bucket, and begins with
// an event for each existing key.
type Watch struct {
	Prefix string // watch only keys whose names have this prefix
	// Cursor resumes an earlier watch of the same bucket and prefix, which may have used any node. Set it to
	// the Cursor of the last event that the program has processed.
	Cursor string
	// Now skips the existing keys and reports only later changes. It is ignored if Cursor is set.
	Now bool
	// Synced requests an event with [Event.Synced], and another after each reset.
	Synced bool
}

// Event reports the current state of a key.
type Event struct {
	// Object is the result that [Client.Get] would return. It has no siblings if the key has no value.
	Object

	Key Key
	// Holds lists the types of the collections under the key, such as "set".
	Holds []string
	// Deleted reports that the key no longer has a value or any collection.
	Deleted bool
	// Expired is set together with Deleted if the key is gone because its TTL ran out.
	Expired bool
	// Reset tells the program to discard the state from earlier events. Events for all existing keys follow.
	// A reset event has no Key.
	Reset bool
	// Synced reports that the program has received every write that a quorum had acknowledged when the watch
	// began or was reset. Such an event has no Key.
	Synced bool
	// Cursor is the position from which another watch can resume after this event. The resumed watch may
	// repeat the most recent events.
	Cursor string
}

// UnreadableError reports that a watch cannot read some partitions, usually because too many of their replicas are down.
// The watch continues and loses no event, but events of any key may be delayed. Only [Config.OnRetry] receives this error.
type UnreadableError struct {
	Partitions []int // in ascending order
}

// Error describes the problem and its remedy.
func (e *UnreadableError) Error() string {
	return fmt.Sprintf("events may be delayed, because %d of the bucket's partitions cannot be read: run starling doctor", len(e.Partitions))
}

// Watch iterates over the keys of a bucket as they change. Each changed key is reported at least once after
// its last change. Changes in quick succession may be combined into one event, and there is no order between
// keys. Watch fails over to other nodes, and runs until ctx is done or the loop exits. The iteration stops
// after an error. Partitions that cannot be read do not stop it; see [UnreadableError].
//
//nolint:gocognit // a single loop with many exits
func (c *Client) Watch(ctx context.Context, bucket string, w Watch) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		// only the bucket name matters here, so any key name will do
		if err := (kv.Key{Bucket: bucket, Name: "-"}).Validate(); err != nil {
			yield(Event{}, &Error{Op: opWatch, Key: kv.Key{Bucket: bucket}, Err: err})
			return
		}
		var unreadable []int
		awaitsSynced := true
		for {
			page, err := c.pollChanges(ctx, bucket, w, w.Synced && awaitsSynced)
			if err == nil {
				page.Events, err = c.fetchLargeValues(ctx, bucket, page.Events)
			}
			if err != nil && ctx.Err() == nil && isTransient(err) {
				c.cfg.OnRetry(err)
				if c.sleep(ctx, c.addJitter(maxWait)) == nil {
					continue
				}
			}
			if err != nil {
				yield(Event{}, err)
				return
			}
			c.reportUnreadable(bucket, page, unreadable)
			for i := range page.Events {
				if !yield(page.toEvent(bucket, w.Cursor, i), nil) {
					return
				}
			}
			w.Cursor, unreadable = page.Cursor, page.Unreadable
			awaitsSynced = page.leavesUnsynced(awaitsSynced)
		}
	}
}

// reportUnreadable passes a page's unreadable partitions to OnRetry. While events keep arriving, it does so only if the
// partitions differ from those of the previous page.
func (c *Client) reportUnreadable(bucket string, page changesJSON, previous []int) {
	if len(page.Unreadable) > 0 && (len(page.Events) == 0 || !slices.Equal(page.Unreadable, previous)) {
		c.cfg.OnRetry(&Error{Op: opWatch, Key: kv.Key{Bucket: bucket}, Attempts: 1, Err: &UnreadableError{Partitions: page.Unreadable}})
	}
}

const (
	opWatch     = "watch"
	pollTimeout = 30 * time.Second // how long a node may hold a request while it waits for a change
	// firstPollTimeout is shorter, so that a new watcher soon learns if the existing keys cannot be read.
	firstPollTimeout = 5 * time.Second
)

// changesJSON is one page of watch events, with the cursor from which to request the next page.
type changesJSON struct {
	Events     []eventJSON `json:"events"`
	Cursor     string      `json:"cursor"`
	Unreadable []int       `json:"unreadable_partitions"`
}

// leavesUnsynced reports whether a watcher has yet to catch up after this page, given whether it had to before.
func (p changesJSON) leavesUnsynced(unsynced bool) bool {
	for i := range p.Events {
		unsynced = p.Events[i].Reset || (unsynced && !p.Events[i].Synced)
	}
	return unsynced
}

type eventJSON struct {
	Key     jsontext.Text `json:"key"`
	Values  []valueJSON   `json:"values"`
	Holds   []string      `json:"holds"`
	Deleted bool          `json:"deleted"`
	Expired bool          `json:"expired"`
	Context string        `json:"context"`
	Reset   bool          `json:"reset"`
	Synced  bool          `json:"synced"`

	object *Object // result of a separate read, if the event omitted a large value
}

type valueJSON struct {
	Data        *jsontext.Text    `json:"data"`
	ContentType string            `json:"content_type"`
	Encoding    string            `json:"content_encoding"`
	Meta        map[string]string `json:"meta"`
	Expires     time.Time         `json:"expires"`
}

func (c *Client) pollChanges(ctx context.Context, bucket string, w Watch, synced bool) (p changesJSON, err error) {
	q, wait := query{}, pollTimeout
	if w.Cursor == "" && !w.Now {
		wait = firstPollTimeout
	}
	q.set("wait", wait.String(), true)
	q.set("prefix", w.Prefix, w.Prefix != "")
	q.set("since", w.Cursor, w.Cursor != "")
	q.set("synced", "true", synced)
	q.set("from", "now", w.Now && w.Cursor == "")
	req := request{
		op: opWatch, method: http.MethodGet, key: kv.Key{Bucket: bucket}, path: "/watch/" + bucket, query: url.Values(q),
		timeout: attemptTimeout(pollTimeout),
	}
	res, err := c.do(ctx, req)
	if err != nil {
		return p, err
	}
	if err := res.decodeJSON(&p); err != nil {
		return p, &Error{Op: req.op, Key: req.key, Attempts: 1, Err: fmt.Errorf("read the events: %w", err)}
	}
	return p, nil
}

// fetchLargeValues reads the values that were too large to include in their events. A value read now may be
// newer than all events on the page, so only the last event for its key is kept. If the value no longer
// exists, the event is dropped, because a later event will report the change.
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

// getMonotonic reads a key with [Read.Monotonic], so that no later watch event shows an older value. It falls
// back to an ordinary read if the key was written with too few replicas for a monotonic read.
func (c *Client) getMonotonic(ctx context.Context, key Key, seen string) (Object, error) {
	o, err := c.getAnyKey(ctx, key, Read{Context: seen, R: "quorum", Monotonic: true})
	if e := kvError(err); e != nil && e.Code == kv.CodeStale {
		return c.getAnyKey(ctx, key, Read{Context: seen})
	}
	return o, err
}

// getAnyKey reads a key, in a batch if its name does not survive in a URL, or its attributes make the response unreadable.
func (c *Client) getAnyKey(ctx context.Context, key Key, r Read) (Object, error) {
	o, err := c.Get(ctx, key, r)
	if err == nil || !slices.Contains([]kv.Code{"", kv.CodeBadRequest, kv.CodeInternal}, CodeOf(err)) {
		return o, err
	}
	results, batchErr := c.Batch(ctx, []BatchRequest{{Op: BatchGet, Key: key, Context: r.Context}}, Batch{R: r.R, Monotonic: r.Monotonic})
	if batchErr != nil {
		return o, batchErr
	}
	return results[0].Object, results[0].Err
}

// toEvent converts the i-th event of the page. Only the last event gets this page's cursor. Earlier events
// get the previous page's cursor, which the caller passes in. A watch that resumes from one of them therefore
// does not skip the rest of the page.
func (p changesJSON) toEvent(bucket, before string, i int) Event {
	in := p.Events[i]
	e := Event{Holds: in.Holds, Deleted: in.Deleted, Expired: in.Expired, Reset: in.Reset, Synced: in.Synced, Cursor: before}
	if i == len(p.Events)-1 {
		e.Cursor = p.Cursor
	}
	if e.Reset || e.Synced {
		return e
	}
	e.Key = Key{Bucket: bucket, Name: string(in.Key)}
	if in.object != nil {
		e.Object = *in.object
		return e
	}
	e.Context = in.Context
	for _, v := range in.Values {
		if encoding, ok := v.Meta["Content-Encoding"]; ok { // events repeat the encoding in the metadata
			v.Encoding = encoding
			delete(v.Meta, "Content-Encoding")
		}
		e.Siblings = append(e.Siblings, Sibling{
			Value: Value{Data: []byte(*v.Data), ContentType: v.ContentType, Meta: v.Meta}, Expires: v.Expires, ContentEncoding: v.Encoding,
		})
	}
	return e
}

// isTransient reports whether err may go away without intervention, because the cluster is unreachable or
// busy.
func isTransient(err error) bool {
	e := kvError(err)
	if e == nil {
		return true
	}
	switch e.Code { //nolint:exhaustive // all other codes need intervention
	case kv.CodeNotReady, kv.CodeOverloaded, kv.CodeQuorumUnreached, kv.CodeTimeout, kv.CodeInternal, kv.CodeStale:
		return true
	}
	return false
}
