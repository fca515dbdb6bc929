package data

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/vclock"
)

// Watch tells which keys change.
type Watch interface {
	// CanWatch returns why nobody can watch at present, if so.
	CanWatch(ctx context.Context) error
	// Watch is [watch.Watches.Follow]. It ends when the node begins to stop.
	Watch(ctx context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error
}

// watching is a request to watch.
type watching struct {
	watch.Query

	since string
	wait  time.Duration // for one answer; 0: a stream
}

const (
	longestWatch    = 5 * time.Minute // that one answer may take
	cursorEvery     = time.Second     // without an event
	canWatchTimeout = time.Second     // time limit of the check whether the cluster can serve a watch
	// pollBytes is the size from which a long poll ends at the next opportunity, although more events are ready.
	pollBytes = 1 << 20
)

var watchParameters = []parse.Param[watching]{
	{Name: "prefix", Set: func(w *watching, v string) error { w.Prefix = v; return nil }},
	{Name: "since", Set: func(w *watching, v string) error { w.since = v; return nil }},
	{Name: paramFrom, Set: func(w *watching, v string) error {
		if w.Now = v == "now"; !w.Now {
			return fmt.Errorf("%q: use now, or leave it out to be told first what there is", v)
		}
		return nil
	}},
	{Name: "wait", Set: func(w *watching, v string) (err error) {
		if w.wait, err = time.ParseDuration(v); err != nil || w.wait <= 0 || w.wait > longestWatch {
			return fmt.Errorf("%q: use a duration up to %v, such as 30s", v, longestWatch)
		}
		return nil
	}},
}

const (
	headerLastEventID = "Last-Event-ID"
	// headerProxyBuffering controls whether nginx buffers a response, which it does by default.
	headerProxyBuffering = "X-Accel-Buffering"
)

// watch answers GET of what changes in a bucket: a stream, or what there is within a time.
func (s *Service) watch(x *httpd.Exchange) error {
	w, err := parse.Query(x.Query, watchParameters)
	if err != nil {
		return err
	}
	if w.Bucket, err = parse.Unescape(string(x.Path)); err != nil {
		return err
	}
	if err := (kv.Key{Bucket: w.Bucket, Name: "-"}).Validate(); err != nil { // any name will do
		return httpd.BadRequest(err.Error())
	}
	v := &viewer{server: s, exchange: x, watching: w, keyring: s.Keyring()}
	if v.keyring == nil {
		return httpd.NotReady("this node does not belong to a cluster yet: ask another, or see /readyz?verbose")
	}
	cursor := cmp.Or(string(x.Header.Peek(headerLastEventID)), w.since)
	from, begins, err := v.open(cursor)
	if err != nil {
		return err
	}
	// Clients repeat from=now with every request. It must not apply to the cursor of a reset, which asks for all keys.
	v.Now = v.Now && cursor == ""
	ctx, cancel := x.WithTimeout(canWatchTimeout)
	defer cancel()
	if err := s.Watches.CanWatch(ctx); err != nil {
		return err
	}
	if w.wait > 0 {
		return v.answer(from, begins)
	}
	x.AddHeader(headerProxyBuffering, "no")
	x.AddHeader(fasthttp.HeaderCacheControl, "no-cache, no-transform") // a proxy that compresses also buffers
	x.RespondStream(fasthttp.StatusOK, httpd.TypeEventStream, httpd.ChunkedLength, func(out io.Writer) error { return v.stream(out, from, begins) })
	return nil
}

// viewer is a client that watches.
type viewer struct {
	watching

	server   *Service
	exchange *httpd.Exchange
	keyring  *vclock.Keyring
}

// Cursors are sealed as contexts of a key that cannot be, in a bucket that cannot be.
func (v *viewer) sealedFor() (bucket, key string) { return "watch/" + v.Bucket, v.Prefix }

func (v *viewer) seal(c watch.Cursor) string {
	bucket, key := v.sealedFor()
	return v.keyring.Seal(c.Token(), bucket, key)
}

// open reads the cursor of a request. begins says that it is too old to go on from.
func (v *viewer) open(text string) (c watch.Cursor, begins bool, err error) {
	if text == "" {
		return c, false, nil
	}
	bucket, key := v.sealedFor()
	token, err := v.keyring.Open(text, bucket, key)
	switch {
	case errors.Is(err, vclock.ErrTokenExpired):
		return c, true, nil
	case err != nil:
		return c, false, &kv.Error{
			Code: kv.CodeBadContext, Message: "since is no cursor that was given for this bucket and prefix: leave it out to begin anew",
		}
	}
	return watch.Resumed(token), false, nil
}

// follow calls take with each batch of events and the cursor that follows it. A batch may be empty.
func (v *viewer) follow(ctx context.Context, from watch.Cursor, begins bool, take func([]*watch.Event, watch.Cursor) error) error {
	send := func(events []*watch.Event, c watch.Cursor) error {
		if !v.exchange.Visitor().Sees(v.Bucket) {
			return &access.RefusedError{Why: access.Lacks, Needs: access.Read, Bucket: v.Bucket}
		}
		return take(events, c)
	}
	if begins {
		if err := send([]*watch.Event{{Reset: true}}, from); err != nil {
			return err
		}
	}
	return v.server.Watches.Watch(ctx, v.Query, from, send)
}

// stream sends events as they come, until the client or the node ends.
func (v *viewer) stream(out io.Writer, from watch.Cursor, begins bool) error {
	if _, err := io.WriteString(out, httpd.EventStreamRetry); err != nil {
		return err
	}
	if err := v.exchange.Flush(); err != nil {
		return err
	}
	id, sentAt := v.seal(from), time.Time{}
	return v.follow(v.server.Server.BaseContext(), from, begins, func(events []*watch.Event, c watch.Cursor) error {
		before := id
		if id = v.seal(c); len(events) == 0 && time.Since(sentAt) < cursorEvery {
			return nil
		}
		sentAt = time.Now()
		if _, err := out.Write(v.appendBatch(nil, events, before, id)); err != nil {
			return err
		}
		return v.exchange.Flush()
	})
}

// appendBatch appends server-sent events. Only the last one has the id after the batch, so that a client that is cut off
// in the middle misses nothing. An empty batch is sent as an id without data.
func (v *viewer) appendBatch(dst []byte, events []*watch.Event, before, after string) []byte {
	if len(events) == 0 {
		return fmt.Appendf(dst, "id: %s\n\n", after)
	}
	for i, e := range events {
		id := before
		if i == len(events)-1 {
			id = after
		}
		dst = fmt.Appendf(dst, "id: %s\ndata: %s\n", id, httpd.AppendJSON(nil, v.event(e))) // the JSON ends with a line break
	}
	return dst
}

// watchedJSON is the one answer to a request with wait.
type watchedJSON struct {
	Events []rawJSON `json:"events"`
	Cursor string    `json:"cursor"`
}

type rawJSON []byte

// MarshalJSON implements [encoding/json.Marshaler].
func (r rawJSON) MarshalJSON() ([]byte, error) { return r, nil }

var errEnough = errors.New("the client has its answer")

// answer waits for the first events, and responds once the cursor has moved past them. Otherwise the next request would
// get the same events again. A client that begins with from=now gets its first cursor immediately: if this node failed
// during the wait, "now" would be later at the next node, and the changes in between would be lost.
func (v *viewer) answer(from watch.Cursor, begins bool) error {
	ctx, cancel := v.exchange.WithTimeout(v.wait)
	defer cancel()
	out, last, size := watchedJSON{Events: []rawJSON{}}, from, 0
	err := v.follow(ctx, from, begins, func(events []*watch.Event, c watch.Cursor) error {
		last = c
		for _, e := range events {
			text := httpd.AppendJSON(nil, v.event(e))
			out.Events, size = append(out.Events, text), size+len(text)
		}
		if (v.Now || size > 0) && !c.Partial || size >= pollBytes && !c.Equal(from) {
			return errEnough
		}
		return nil
	})
	out.Cursor = v.seal(last)
	if !errors.Is(err, errEnough) && !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	v.exchange.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// eventJSON is an event as clients get it.
type eventJSON struct {
	Key     jsontext.Text `json:"key,omitempty"`
	Values  []valueJSON   `json:"values,omitempty"`
	Holds   []string      `json:"holds,omitempty"`
	Deleted bool          `json:"deleted,omitempty"`
	Expired bool          `json:"expired,omitempty"`
	Context string        `json:"context,omitempty"`
	Reset   bool          `json:"reset,omitempty"`
}

type valueJSON struct {
	Data        *jsontext.Text    `json:"data,omitempty"`
	Length      uint64            `json:"length,omitempty"` // of one that is not sent along
	ContentType string            `json:"content_type,omitempty"`
	Meta        map[string]string `json:"meta,omitempty"`
	Expires     *time.Time        `json:"expires,omitempty"`
}

func (v *viewer) event(e *watch.Event) eventJSON {
	if e.Reset {
		return eventJSON{Reset: true}
	}
	out := eventJSON{Key: jsontext.Text(e.Key), Deleted: e.Gone(), Expired: e.ExpiredAt != 0}
	c := call{key: kv.Key{Bucket: v.Bucket, Name: e.Key}, keyring: v.keyring}
	out.Context = c.seal(e.Got.Token)
	for _, shown := range e.Got.Values {
		value := valueJSON{ContentType: shown.Value.ContentType, Meta: kvjson.MetaMap(shown.Value.Meta)}
		if shown.Value.External {
			value.Length = shown.Value.Length
		} else {
			value.Data = new(jsontext.Text(shown.Data))
		}
		if at := shown.Value.Expires; at != 0 {
			value.Expires = new(time.UnixMilli(v.server.Clock.DayOf(at)).UTC())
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
