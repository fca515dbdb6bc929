package trace

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

const (
	// MaxEvents is the number of events that a trace keeps, besides the response.
	MaxEvents = 256
	// maxTextBytes is the length to which keys and errors are shortened.
	maxTextBytes = 256
)

// eventLog is the state of a traced request.
type eventLog struct {
	tracer *Tracer
	export func(*Timeline) // may be nil
	done   chan struct{}   // closed when the trace is complete

	// timeline has its events in the order of their IDs, which count from 1.
	timeline Timeline
	parts    map[int]*Timeline // what other nodes have recorded, by the ID of the call
	size     int               // number of events, including those in parts
	// holds counts the pending events, the calls of Hold, and the request itself. At zero the trace is complete, and never
	// changes again.
	holds int
}

// update calls change with the lock held, unless the request is not traced or its trace is complete.
func (r *Recorder) update(change func(*eventLog)) {
	if !r.IsTracing() {
		return
	}
	r.mu.Lock()
	l := r.log
	wasOpen := l.holds > 0
	if wasOpen {
		change(l)
	}
	completes := wasOpen && l.holds == 0
	r.mu.Unlock()
	if !completes {
		return
	}
	if close(l.done); l.export != nil {
		l.export(r.Timeline())
	}
}

// Hold keeps the trace open until [Recorder.Release], for work that may add events after the response.
func (r *Recorder) Hold() {
	if r.IsTracing() {
		r.addHolds(1)
	}
}

// Release undoes [Recorder.Hold].
func (r *Recorder) Release() {
	if r.IsTracing() {
		r.addHolds(-1)
	}
}

func (r *Recorder) addHolds(n int) { r.update(func(l *eventLog) { l.holds += n }) }

// ID returns the ID of the trace. r must be tracing.
func (r *Recorder) ID() string { return r.log.timeline.ID }

// NameOf returns the name of a node, for an event. r must be tracing.
func (r *Recorder) NameOf(id kv.NodeID) string { return r.log.tracer.findName(id) }

// Mark adds an instant. It sets the event's ID, node and start.
func (r *Recorder) Mark(e Event) {
	r.update(func(l *eventLog) {
		if p := e.Placement; p != nil {
			p.Bucket, p.Key = shortenText(p.Bucket), jsontext.Text(shortenText(string(p.Key)))
			if l.timeline.isPart() || slices.ContainsFunc(l.timeline.Events, func(old Event) bool { return old.Placement.isEqual(p) }) {
				return // a request looks its key up for each of its reads and writes
			}
		}
		l.addEvent(e, time.Now())
	})
}

// MarkPeer adds an instant about a node, whose name replaces the %s in format. The caller need not check [Recorder.IsTracing].
func (r *Recorder) MarkPeer(kind Kind, peer kv.NodeID, format string) {
	if r.IsTracing() {
		name := r.NameOf(peer)
		r.Mark(Event{Kind: kind, Peer: name, Text: fmt.Sprintf(format, name)})
	}
}

func (p *Placement) isEqual(other *Placement) bool {
	return p != nil && p.Bucket == other.Bucket && p.Key == other.Key && slices.Equal(p.Replicas, other.Replicas)
}

// addEvent returns the ID of the new event, or 0 if the trace is full.
func (l *eventLog) addEvent(e Event, at time.Time) int {
	t := &l.timeline
	if l.size >= MaxEvents && e.Kind != KindResponse {
		t.Dropped++
		return 0
	}
	e.ID, e.Node, e.StartMicroseconds = len(t.Events)+1, t.Node, max(at.Sub(t.Start).Microseconds(), 0)
	t.Events = append(t.Events, e)
	l.size++
	return e.ID
}

// Span refers to an event with a duration. The methods of the zero value do nothing.
type Span struct {
	recorder *Recorder
	id       int
}

// Begin adds an event that lasts until [Span.End].
func (r *Recorder) Begin(e Event) Span {
	if !r.IsTracing() {
		return Span{}
	}
	return r.beginAt(e, time.Now())
}

func (r *Recorder) beginAt(e Event, at time.Time) (s Span) {
	e.Pending = true
	r.update(func(l *eventLog) {
		if id := l.addEvent(e, at); id != 0 {
			s = Span{r, id}
			l.holds++
		}
	})
	return s
}

// End ends the event. Only the first call has an effect.
func (s Span) End(err error) {
	s.recorder.update(func(l *eventLog) {
		if e := &l.timeline.Events[s.id-1]; e.Pending {
			e.Pending, e.Error = false, DescribeError(err)
			e.Microseconds = max(time.Since(l.timeline.Start).Microseconds()-e.StartMicroseconds, 1)
			l.holds--
		}
	})
}

// Attach adds the part that the called node has recorded, in place of any earlier version. It takes ownership of part.
func (s Span) Attach(part *Timeline) {
	s.recorder.update(func(l *eventLog) {
		if old := l.parts[s.id]; old != nil {
			l.size -= len(old.Events)
		}
		if room := max(MaxEvents-l.size, 0); len(part.Events) > room {
			part.Events, part.Dropped = slices.Clone(part.Events[:room]), part.Dropped+len(part.Events)-room
		}
		l.parts[s.id] = part
		l.size += len(part.Events)
	})
}

// BeginCommit records a write's way through the local store. The caller calls apply when the write leaves the queue, and
// end with its result. The two must not run concurrently.
func (r *Recorder) BeginCommit() (apply func(), end func(error)) {
	span := r.Begin(Event{Kind: KindQueue, Text: "wait in the store's queue"})
	apply = func() {
		queued := span
		span = r.Begin(Event{Kind: KindSync, Text: "commit to disk"})
		queued.End(nil)
	}
	return apply, func(err error) { span.End(err) }
}

// Finish records the response. The status is 0 unless the protocol is HTTP, and the error code is empty after a success.
func (r *Recorder) Finish(status int, errorCode string) {
	if !r.IsTracing() {
		return
	}
	summary := r.log.tracer.Summarize(r)
	r.update(func(l *eventLog) {
		t, now := &l.timeline, time.Now()
		t.Microseconds, t.Status, t.Error, t.Summary = now.Sub(t.Start).Microseconds(), status, errorCode, summary
		if !t.isPart() { // a part's response is the end of the caller's event
			l.addEvent(Event{Kind: KindResponse, Text: "respond to the client", Error: errorCode}, now)
		}
		l.holds--
	})
}

// Timeline returns a copy of the trace so far. r must be tracing.
func (r *Recorder) Timeline() *Timeline {
	r.mu.Lock()
	t := r.log.timeline
	t.Complete, t.Events = r.log.holds == 0, append(make([]Event, 0, r.log.size), t.Events...)
	for i := range len(t.Events) {
		if e := &t.Events[i]; e.Pending {
			e.Microseconds = time.Since(t.Start).Microseconds() - e.StartMicroseconds
		}
		if part := r.log.parts[i+1]; part != nil {
			t.insertPart(i, part)
		}
	}
	r.mu.Unlock()
	slices.SortStableFunc(t.Events, func(a, b Event) int { return cmp.Compare(a.StartMicroseconds, b.StartMicroseconds) })
	for i := range t.Events {
		e := &t.Events[i]
		e.Late = e.Pending || e.StartMicroseconds+e.Microseconds > t.Microseconds+1 // End may have rounded up
	}
	if t.Start = t.Start.UTC(); !t.isPart() {
		t.Nodes = r.log.tracer.describeNodes(t.Events)
	}
	return &t
}

// insertPart appends the events that another node has recorded for the call at the given index. It assumes that the reply took
// half of the usual round trip. Any further delay then precedes the events, as it does if that node was paused.
func (t *Timeline) insertPart(index int, part *Timeline) {
	call := &t.Events[index]
	call.PeerMicroseconds = max(part.Microseconds, 1)
	call.Text += explainCall(call)
	transit := max(call.Microseconds-part.Microseconds, 0)
	offset := call.StartMicroseconds + transit - min(transit, call.RoundTripMicroseconds)/2
	ids := map[int]int{0: call.ID}
	for _, e := range part.Events {
		ids[e.ID] = len(t.Events) + 1
		e.ID, e.Parent, e.StartMicroseconds = ids[e.ID], ids[e.Parent], e.StartMicroseconds+offset
		t.Events = append(t.Events, e)
	}
	t.Dropped += part.Dropped
}

// minExplainedCall is the duration from which the text of a call says where the time went.
const minExplainedCall = 20 * time.Millisecond

// explainCall names the largest share of a slow call: the peer's work, the distance, or neither.
func explainCall(call *Event) string {
	work, distance := time.Duration(call.PeerMicroseconds)*time.Microsecond, time.Duration(call.RoundTripMicroseconds)*time.Microsecond
	took := time.Duration(call.Microseconds) * time.Microsecond
	switch rest := took - work - distance; {
	case took < minExplainedCall:
		return ""
	case work >= max(distance, rest) && call.Kind == KindForward: // the peer may itself have waited for another node
		return fmt.Sprintf(" (%v in the steps below)", roundDuration(work))
	case work >= max(distance, rest):
		return fmt.Sprintf(" (%v spent on %s)", roundDuration(work), call.Peer)
	case distance >= rest:
		return fmt.Sprintf(" (distant: the usual round trip is %v)", roundDuration(distance))
	default:
		return fmt.Sprintf(" (stalled for %v: a paused or overloaded node, or a delay in the network)", roundDuration(rest))
	}
}

// DescribeError returns the text for an event's error, or "" for nil. A [kv.Error] is reduced to its code, because its
// message may quote a client's data.
func DescribeError(err error) string {
	switch known, isKnown := errors.AsType[*kv.Error](err); {
	case err == nil:
		return ""
	case isKnown:
		return string(known.Code)
	case errors.Is(err, context.DeadlineExceeded):
		return errorDeadline
	case errors.Is(err, context.Canceled):
		return errorCanceled
	}
	return shortenText(err.Error())
}

// The errors of events that have ended without a reply.
const (
	errorDeadline = "no reply before the deadline"
	errorCanceled = "no reply before the request ended"
)

// MayNameKey reports whether a result of [DescribeError] is free text, which may quote a key.
func MayNameKey(errorText string) bool {
	isCode := !strings.ContainsFunc(errorText, func(r rune) bool { return r != '_' && (r < 'a' || r > 'z') })
	return !isCode && errorText != errorDeadline && errorText != errorCanceled
}

// shortenText returns a copy of text, cut to maxTextBytes.
func shortenText(text string) string {
	if len(text) > maxTextBytes {
		return text[:maxTextBytes] + "..."
	}
	return strings.Clone(text)
}
