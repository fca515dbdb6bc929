package api

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/access"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/vclock"
	"github.com/starling-kv/starling/watch"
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
	longestWatch = 5 * time.Minute // that one answer may take
	cursorEvery  = time.Second     // without an event
)

var watchParameters = []param[watching]{
	{"prefix", func(w *watching, v string) error { w.Prefix = v; return nil }},
	{"since", func(w *watching, v string) error { w.since = v; return nil }},
	{paramFrom, func(w *watching, v string) error {
		if w.Now = v == "now"; !w.Now {
			return fmt.Errorf("%q: use now, or leave it out to be told first what there is", v)
		}
		return nil
	}},
	{"wait", func(w *watching, v string) (err error) {
		if w.wait, err = time.ParseDuration(v); err != nil || w.wait <= 0 || w.wait > longestWatch {
			return fmt.Errorf("%q: use a duration up to %v, such as 30s", v, longestWatch)
		}
		return nil
	}},
}

const (
	typeEvents        = "text/event-stream"
	headerLastEventID = "Last-Event-ID"
	retryField        = "retry: 1000\n\n" // milliseconds until a browser connects again
)

// watch answers GET of what changes in a bucket: a stream, or what there is within a time.
func (s *Server) watch(x *exchange) error {
	w, err := parseQuery(x.query, watchParameters)
	if err != nil {
		return err
	}
	if w.Bucket, err = unescape(string(x.path)); err != nil {
		return err
	}
	if err := (kv.Key{Bucket: w.Bucket, Name: "-"}).Validate(); err != nil { // any name will do
		return badRequest(err.Error())
	}
	v := &viewer{server: s, exchange: x, watching: w, keyring: s.keyring()}
	if v.keyring == nil {
		return notReady("this node does not belong to a cluster yet: ask another, or see /readyz?verbose")
	}
	from, begins, err := v.open(cmp.Or(string(x.request.Peek(headerLastEventID)), w.since))
	if err != nil {
		return err
	}
	ctx, cancel := x.context(longestWait)
	defer cancel()
	if err := s.watches.CanWatch(ctx); err != nil {
		return err
	}
	if w.wait > 0 {
		return v.answer(from, begins)
	}
	x.answerWith(fasthttp.StatusOK, typeEvents, chunkedLength, func(out io.Writer) error { return v.stream(out, from, begins) })
	return nil
}

// retriesStream answers a browser's EventSource with an empty stream in place of a failure that passes,
// and reports whether it did. After any status but 200, such as that of a node that has just started,
// the browser would never connect again.
func (x *exchange) retriesStream(status int, e *kv.Error) bool {
	passes := status >= fasthttp.StatusInternalServerError || status == fasthttp.StatusTooManyRequests
	if !passes || string(x.request.Peek(fasthttp.HeaderAccept)) != typeEvents || !bytes.HasPrefix(x.target(), []byte("/watch/")) {
		return false
	}
	x.answerBytes(fasthttp.StatusOK, typeEvents, fmt.Appendf(nil, ": %s %q\n%s", e.Code, e.Message, retryField))
	return true
}

// viewer is a client that watches.
type viewer struct {
	watching

	server   *Server
	exchange *exchange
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

// follow has take called with events as JSON, each with the cursor from which to go on behind it, or
// with an empty event and a cursor alone. more says that others follow at once.
func (v *viewer) follow(
	ctx context.Context, from watch.Cursor, begins bool, take func(event []byte, cursor string, more bool) error,
) error {
	last := from
	send := func(events []*watch.Event, c watch.Cursor) error {
		if !v.exchange.conn.visitor.Sees(v.Bucket) {
			return &access.RefusedError{Why: access.Lacks, Needs: access.Read, Bucket: v.Bucket}
		}
		before := v.seal(last)
		last = c
		after := v.seal(c)
		for i, e := range events {
			more, cursor := i < len(events)-1, before
			if !more {
				cursor = after
			}
			if err := take(appendJSON(nil, v.event(e)), cursor, more); err != nil {
				return err
			}
		}
		if len(events) == 0 {
			return take(nil, after, false)
		}
		return nil
	}
	if begins {
		if err := send([]*watch.Event{{Reset: true}}, from); err != nil {
			return err
		}
	}
	return v.server.watches.Watch(ctx, v.Query, from, send)
}

// stream sends events as they come, until the client or the node ends.
func (v *viewer) stream(out io.Writer, from watch.Cursor, begins bool) error {
	if _, err := io.WriteString(out, retryField); err != nil {
		return err
	}
	if err := v.exchange.flush(); err != nil {
		return err
	}
	told := time.Time{}
	err := v.follow(v.server.base, from, begins, func(event []byte, cursor string, more bool) error {
		text := "id: " + cursor + "\n"
		if len(event) > 0 {
			text += "data: " + string(event)
		} else if time.Since(told) < cursorEvery {
			return nil
		}
		told = time.Now()
		if _, err := io.WriteString(out, text+"\n"); err != nil || more {
			return err
		}
		return v.exchange.flush()
	})
	v.exchange.requestHead.last = true
	return err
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

// answer waits for the first events, and answers with them. A client that begins with from=now gets
// its first cursor at once: if this node failed during the wait, "now" would be later at the next one,
// and the changes between would be lost.
func (v *viewer) answer(from watch.Cursor, begins bool) error {
	ctx, cancel := v.exchange.context(v.wait)
	defer cancel()
	out := watchedJSON{Events: []rawJSON{}, Cursor: v.seal(from)}
	first := v.Now && len(from.Heard)+len(from.Until) == 0
	err := v.follow(ctx, from, begins, func(event []byte, cursor string, more bool) error {
		out.Cursor = cursor
		if len(event) > 0 {
			out.Events = append(out.Events, event)
		}
		if (first || len(out.Events) > 0) && !more {
			return errEnough
		}
		return nil
	})
	if !errors.Is(err, errEnough) && !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	v.exchange.answerJSON(fasthttp.StatusOK, out)
	return nil
}

// eventJSON is an event as clients get it.
type eventJSON struct {
	Key     jsontext.Text `json:"key,omitempty"`
	Values  []valueJSON   `json:"values,omitempty"`
	Holds   []string      `json:"holds,omitempty"`
	Deleted bool          `json:"deleted,omitempty"`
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
	out := eventJSON{Key: jsontext.Text(e.Key), Deleted: e.Gone()}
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
			value.Expires = new(time.UnixMilli(v.server.clock.DayOf(at)).UTC())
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
