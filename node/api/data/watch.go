package data

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/base/duration"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/vclock"
)

// Watcher reports changes of keys.
type Watcher interface {
	// CanWatch returns an error if the cluster cannot serve watches at present.
	CanWatch(ctx context.Context) error
	// Watch calls deliver with each batch of changes that follow the cursor from, along with the cursor at
	// which to resume after that batch. It returns when ctx ends, deliver fails, or the node begins to stop.
	Watch(ctx context.Context, q watch.Query, from watch.Cursor, deliver func([]*watch.Event, watch.Cursor) error) error
}

// watchRequest holds the parsed parameters of GET /watch/{bucket}.
type watchRequest struct {
	watch.Query

	since string
	wait  time.Duration // duration of a long poll; 0 for an event stream
}

const (
	maxPollWait        = 5 * time.Minute // longest duration of a long poll
	idleCursorInterval = time.Second     // while nothing changes, the client is sent its updated cursor at most this often
	canWatchTimeout    = time.Second     // timeout for checking that the cluster can serve a watch
	// pollBytes is a soft limit on the size of a long poll's response. Once it is reached, the poll ends as
	// soon as it can, even if more events are ready.
	pollBytes = 1 << 20
)

var watchParameters = []parse.Param[watchRequest]{
	{Name: paramPrefix, Set: func(w *watchRequest, v string) error { w.Prefix = v; return nil }},
	{Name: "since", Set: func(w *watchRequest, v string) error { w.since = v; return nil }},
	{Name: "synced", Set: func(w *watchRequest, v string) (err error) { w.Synced, err = parse.Bool(v); return err }},
	{Name: paramFrom, Set: func(w *watchRequest, v string) error {
		if w.Now = v == "now"; !w.Now {
			return fmt.Errorf("%q: use now, or omit the parameter to receive the existing keys first", v)
		}
		return nil
	}},
	{Name: "wait", Set: func(w *watchRequest, v string) (err error) {
		if w.wait, err = duration.Parse(v); err != nil || w.wait <= 0 || w.wait > maxPollWait {
			return fmt.Errorf("%q: use a duration up to %v, such as 30s", v, maxPollWait)
		}
		return nil
	}},
}

const (
	headerLastEventID = "Last-Event-ID"
	// headerProxyBuffering controls whether nginx buffers a response, which it does by default.
	headerProxyBuffering = "X-Accel-Buffering"
)

// serveWatch handles GET /watch/{bucket}. It streams the bucket's changes as server-sent events or, with the
// parameter "wait", responds to a long poll.
func (s *Service) serveWatch(x *httpd.Exchange) error {
	w, err := parse.Query(x.Query, watchParameters)
	if err != nil {
		return err
	}
	if w.Bucket, err = parse.Unescape(string(x.Path)); err != nil {
		return err
	}
	// The key's name is a placeholder: only the bucket name is being validated.
	if err := (kv.Key{Bucket: w.Bucket, Name: "-"}).Validate(); err != nil {
		return httpd.BadRequest(err.Error())
	}
	v := &watchSession{service: s, exchange: x, watchRequest: w, keyring: s.Keyring()}
	if v.keyring == nil {
		return httpd.NotReady("this node has not joined a cluster yet: try another node, or see /readyz?verbose")
	}
	cursor := cmp.Or(string(x.Header.Peek(headerLastEventID)), w.since)
	from, expired, err := v.openCursor(cursor)
	if err != nil {
		return err
	}
	// from=now skips the existing keys, and applies only to a client's first request, which has no cursor.
	// Clients repeat the parameter in later requests. Honoring it there would be wrong after a reset event,
	// when the client needs all keys again.
	v.Now = v.Now && cursor == ""
	ctx, cancel := x.WithTimeout(canWatchTimeout)
	defer cancel()
	if err := s.Watcher.CanWatch(ctx); err != nil {
		return err
	}
	if w.wait > 0 {
		return v.longPoll(from, expired)
	}
	x.AddHeader(headerProxyBuffering, "no")
	x.AddHeader(fasthttp.HeaderCacheControl, "no-cache, no-transform") // a proxy that compressed the stream would also buffer it
	x.RespondStream(fasthttp.StatusOK, httpd.TypeEventStream, httpd.ChunkedLength, func(out io.Writer) error {
		return v.streamEvents(out, from, expired)
	})
	return nil
}

// watchSession is the state of one watch request.
type watchSession struct {
	watchRequest

	service  *Service
	exchange *httpd.Exchange
	keyring  *vclock.Keyring
}

// cursorScope returns the bucket and key for which this watch's cursors are signed, in the same way as
// context tokens. The bucket name is deliberately invalid, so that a cursor is never accepted as the context
// token of a real key.
func (v *watchSession) cursorScope() (bucket, key string) { return "watch/" + v.Bucket, v.Prefix }

func (v *watchSession) sealCursor(c watch.Cursor) string {
	bucket, key := v.cursorScope()
	return v.keyring.Seal(c.Token(), bucket, key)
}

// openCursor verifies and decodes the cursor of a request. If the cursor is too old to resume from, it
// returns the zero cursor and sets expired.
func (v *watchSession) openCursor(text string) (c watch.Cursor, expired bool, err error) {
	if text == "" {
		return c, false, nil
	}
	bucket, key := v.cursorScope()
	token, err := v.keyring.Open(text, bucket, key)
	switch {
	case errors.Is(err, vclock.ErrTokenExpired):
		return c, true, nil
	case err != nil:
		return c, false, &kv.Error{
			Code: kv.CodeBadContext, Message: "since is not a valid cursor for this bucket and prefix: omit it to start over",
		}
	}
	return watch.CursorFromToken(token), false, nil
}

// followEvents calls deliver with each batch of events, which may be empty, and the cursor at which to resume
// after it. If the client's cursor has expired, a reset event comes first to tell it to start over. The
// client's access is checked again for every batch.
//
// It calls report with the partitions that cannot be read; see [watch.Query.OnUnreadable].
func (v *watchSession) followEvents(
	ctx context.Context, from watch.Cursor, expired bool, report func([]uint16) error, deliver func([]*watch.Event, watch.Cursor) error,
) error {
	send := func(events []*watch.Event, c watch.Cursor) error {
		if err := v.exchange.AwaitByteRate(ctx); err != nil {
			return err
		}
		if err := v.checkAccess(); err != nil {
			return err
		}
		return deliver(events, c)
	}
	v.OnUnreadable = func(partitions []uint16) error {
		if err := v.checkAccess(); err != nil {
			return err
		}
		return report(partitions)
	}
	if expired {
		if err := send([]*watch.Event{{Reset: true}}, from); err != nil {
			return err
		}
	}
	ctx, cancel := v.exchange.WithEviction(ctx)
	defer cancel()
	v.User = v.exchange.User()
	return v.service.Watcher.Watch(ctx, v.Query, from, send)
}

func (v *watchSession) checkAccess() error {
	return httpd.AccessError(v.exchange.Visitor().CheckReadable(v.Bucket, v.Prefix))
}

// streamEvents sends server-sent events until the client disconnects or the node stops.
func (v *watchSession) streamEvents(out io.Writer, from watch.Cursor, expired bool) error {
	if _, err := io.WriteString(out, httpd.EventStreamRetry); err != nil {
		return err
	}
	if err := v.exchange.Flush(); err != nil {
		return err
	}
	// The report is a comment, because a client may take every line of data for a change of a key.
	report := func(partitions []uint16) error {
		list := httpd.AppendJSON(nil, append([]uint16{}, partitions...)) // never null, and ends with a line break
		if _, err := fmt.Fprintf(out, ": unreadable_partitions %s\n", list); err != nil {
			return err
		}
		return v.exchange.Flush()
	}
	id, sentAt := v.sealCursor(from), time.Time{}
	return v.followEvents(v.service.Server.BaseContext(), from, expired, report, func(events []*watch.Event, c watch.Cursor) error {
		before := id
		if id = v.sealCursor(c); len(events) == 0 && time.Since(sentAt) < idleCursorInterval {
			return nil
		}
		sentAt = time.Now()
		if _, err := out.Write(v.appendBatch(nil, events, before, id)); err != nil {
			return err
		}
		return v.exchange.Flush()
	})
}

// appendBatch appends a batch of changes as server-sent events. Each event's id is the cursor at which to
// resume. The last event gets the cursor after the batch and the others get the cursor before it, so a client
// that is disconnected in the middle misses nothing. An empty batch is sent as an id without data.
func (v *watchSession) appendBatch(dst []byte, events []*watch.Event, before, after string) []byte {
	if len(events) == 0 {
		return fmt.Appendf(dst, "id: %s\n\n", after)
	}
	for i, e := range events {
		id := before
		if i == len(events)-1 {
			id = after
		}
		// the JSON ends with a line break, so this adds the blank line after an event
		dst = fmt.Appendf(dst, "id: %s\ndata: %s\n", id, httpd.AppendJSON(nil, v.formatEvent(e)))
	}
	return dst
}

// pollJSON is the response to a long poll.
type pollJSON struct {
	Events []rawJSON `json:"events"`
	Cursor string    `json:"cursor"`
	// Unreadable lists the partitions that cannot be read at present. Events may be delayed until they can.
	Unreadable []uint16 `json:"unreadable_partitions,omitempty"`
}

type rawJSON []byte

// MarshalJSON implements [encoding/json.Marshaler].
func (r rawJSON) MarshalJSON() ([]byte, error) { return r, nil }

var errPollComplete = errors.New("the long poll is complete")

// longPoll waits for events and responds with them. The response must end with a cursor that lies after those
// events, or the next request would get them again. So longPoll keeps collecting events until it has such a
// cursor.
//
// A request with from=now returns a cursor immediately. The client needs that starting point in case this
// node fails. Without it, the client would repeat from=now at another node and miss the changes in between.
func (v *watchSession) longPoll(from watch.Cursor, expired bool) error {
	ctx, cancel := v.exchange.WithTimeout(v.wait)
	defer cancel()
	out, last, size := pollJSON{Events: []rawJSON{}}, from, 0
	report := func(partitions []uint16) error {
		out.Unreadable = partitions
		return nil // ending the poll here would make clients spin throughout an outage
	}
	err := v.followEvents(ctx, from, expired, report, func(events []*watch.Event, c watch.Cursor) error {
		last = c
		for _, e := range events {
			text := httpd.AppendJSON(nil, v.formatEvent(e))
			out.Events, size = append(out.Events, text), size+len(text)
		}
		if (v.Now || size > 0) && !c.Partial || size >= pollBytes && !c.Equal(from) {
			return errPollComplete
		}
		return nil
	})
	out.Cursor = v.sealCursor(last)
	if !errors.Is(err, errPollComplete) && !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	v.exchange.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// eventJSON is the JSON form of one change event.
type eventJSON struct {
	Key     jsontext.Text `json:"key,omitempty"`
	Values  []valueJSON   `json:"values,omitempty"`
	Holds   []string      `json:"holds,omitempty"`
	Deleted bool          `json:"deleted,omitempty"`
	Expired bool          `json:"expired,omitempty"`
	Context string        `json:"context,omitempty"`
	Reset   bool          `json:"reset,omitempty"`
	Synced  bool          `json:"synced,omitempty"`
}

type valueJSON struct {
	Data        *jsontext.Text    `json:"data,omitempty"`
	Length      uint64            `json:"length,omitempty"` // set instead of Data for a value that is too large to include
	ContentType string            `json:"content_type,omitempty"`
	Encoding    string            `json:"content_encoding,omitempty"`
	Meta        map[string]string `json:"meta,omitempty"`
	Expires     *time.Time        `json:"expires,omitempty"`
}

func (v *watchSession) formatEvent(e *watch.Event) eventJSON {
	if e.Reset || e.Synced {
		return eventJSON{Reset: e.Reset, Synced: e.Synced}
	}
	out := eventJSON{Key: jsontext.Text(e.Key), Deleted: e.Gone(), Expired: e.ExpiredAt != 0}
	c := call{key: kv.Key{Bucket: v.Bucket, Name: e.Key}, keyring: v.keyring}
	out.Context = c.sealToken(e.Result.Token)
	for _, sibling := range e.Result.Values {
		value := valueJSON{ContentType: sibling.Value.ContentType, Meta: kvjson.MetaMap(sibling.Value.Meta)}
		value.Encoding = value.Meta[metaEncoding] // it stays in the metadata too, because some programs look for it there
		if sibling.Value.External {
			value.Length = sibling.Value.Length
		} else {
			value.Data = new(jsontext.Text(sibling.Data))
		}
		if at := sibling.Value.Expires; at != 0 {
			value.Expires = new(time.UnixMilli(WallExpiry(v.service.Clock, at)).UTC())
		}
		out.Values = append(out.Values, value)
	}
	for _, kind := range e.Kinds {
		if kind != 0 {
			out.Holds = append(out.Holds, kind.String())
		}
	}
	return out
}
