package trace

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

func TestReusedRecorderIgnoresEarlierRequests(t *testing.T) {
	r, now := new(Recorder), time.Now()
	r.Reset(now)
	own := Wait{StageReplica, 2, time.Millisecond}
	r.NoteWait(own, now)
	r.NoteWait(Wait{StageReplica, 3, time.Second}, now.Add(-time.Second))
	if got := r.LongestWait(); got != own {
		t.Errorf("got %v, want %v", got, own)
	}
	enclosing := Wait{StageHome, 4, time.Second}
	if r.NoteWait(enclosing, now); r.LongestWait() != enclosing {
		t.Errorf("a short wait explains a long one: %v", r.LongestWait())
	}
}

func TestUntracedRequestAllocatesNothing(t *testing.T) {
	parent, ctx, begun := With(t.Context(), new(Recorder)), new(deadline.Context), time.Now().Add(-time.Second)
	if n := testing.AllocsPerRun(10, func() {
		*ctx = deadline.Context{Parent: parent}
		r := From(From(ctx).Context()) //nolint:contextcheck // the test measures this conversion
		r.Reset(begun)
		r.NoteQuorum(Quorum{N: 3})
		r.EndWait(StageKey, 0, begun)
		r.MarkPeer(KindHint, 2, "%s")
		r.Begin(Event{}).End(nil)
		r.Finish(200, "")
	}); n != 0 {
		t.Errorf("got %v allocations", n)
	}
}

func TestSlowCallNamesItsCause(t *testing.T) {
	for want, c := range map[string]struct{ work, roundTrip, start int64 }{
		"spent on n3": {99_000, 200, 900}, "distant": {1000, 99_000, 49_500}, "stalled for 99ms": {1000, 200, 98_900},
	} {
		synctest.Test(t, func(t *testing.T) {
			var exported []*Timeline
			r := new(Tracer).Start(Request{Protocol: "http"}, time.Now(), func(t *Timeline) { exported = append(exported, t) })
			call := r.Begin(Event{Kind: KindWrite, Peer: "n3", RoundTripMicroseconds: c.roundTrip})
			r.Finish(204, "")
			<-time.After(100 * time.Millisecond)
			if early := r.Timeline(); early.Complete || !early.Events[0].Pending || exported != nil {
				t.Fatalf("the trace has ended before its call: %+v", early)
			}
			call.Attach(&Timeline{Microseconds: c.work, Events: []Event{{ID: 1, Kind: KindSync}}})
			call.End(nil)
			r.Begin(Event{}).End(nil)
			if e := exported[0].Events; len(exported) != 1 || !strings.Contains(e[0].Text, want) || e[2].StartMicroseconds != c.start {
				t.Errorf("want %q once, got %d exports of %+v", want, len(exported), e)
			}
		})
	}
}

func TestTracerForgetsOldTraces(t *testing.T) {
	var tracer Tracer
	ids := make([]string, MaxTraces+1)
	for i := range ids {
		r := tracer.Start(Request{Protocol: "http"}, time.Now(), nil)
		tracer.Keep(r)
		ids[i] = r.ID()
	}
	for i, want := range []error{ErrNotFound, nil} {
		if _, err := tracer.Find(t.Context(), ids[i], 0); !errors.Is(err, want) {
			t.Errorf("trace %d: got %v, want %v", i, err, want)
		}
	}
}

func TestCleanTraceparent(t *testing.T) {
	const fields = "-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	for header, want := range map[string]string{
		"00" + fields: "00" + fields, "01" + fields + "-more": "01" + fields, "00" + fields + "-more": "", "ff" + fields: "", "password": "",
		"00" + strings.ToUpper(fields): "", "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01": "",
	} {
		if got := CleanTraceparent([]byte(header)); got != want {
			t.Errorf("%s: got %q, want %q", header, got, want)
		}
	}
}
