package traceexport

import (
	"cmp"
	"context"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	oteltrace "go.opentelemetry.io/otel/trace"

	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// emitSpans converts a timeline to a server span under the span of ctx. An event with a duration becomes a span below it, and
// an instant becomes a span event.
func emitSpans(ctx context.Context, tracer oteltrace.Tracer, t *trace.Timeline) {
	at := func(micros int64) oteltrace.SpanEventOption {
		return oteltrace.WithTimestamp(t.Start.Add(time.Duration(micros) * time.Microsecond))
	}
	_, root := tracer.Start(ctx, cleanText(t.Command), at(0), oteltrace.WithSpanKind(oteltrace.SpanKindServer),
		oteltrace.WithAttributes(describeRequest(t)...))
	defer root.End(at(t.Microseconds))
	// By OpenTelemetry's conventions, a status such as 404 is not a failure of the server.
	if t.Status >= http.StatusInternalServerError || (t.Status == 0 && t.Error != "") {
		root.SetStatus(codes.Error, cleanText(t.Error))
		root.SetAttributes(attribute.String("error.type", cmp.Or(cleanText(t.Error), strconv.Itoa(t.Status))))
	}
	spans := make(map[int]oteltrace.Span, len(t.Events))
	for _, e := range t.Events {
		parent, found := spans[e.Parent]
		if !found {
			parent = root
		}
		name, details := cleanText(strings.TrimSpace(string(e.Kind)+" "+e.Peer)), oteltrace.WithAttributes(describeEvent(e)...)
		if e.Microseconds == 0 {
			parent.AddEvent(name, at(e.StartMicroseconds), details)
			continue
		}
		_, span := tracer.Start(oteltrace.ContextWithSpan(ctx, parent), name, at(e.StartMicroseconds), details)
		defer span.End(at(e.StartMicroseconds + e.Microseconds)) // an ended span would ignore the instants that follow
		if hasFailed(e) {
			span.SetStatus(codes.Error, cleanText(e.Error))
		}
		spans[e.ID] = span
	}
}

// refusalCodes are the errors with which a healthy node refuses a request. Their HTTP status is below 500.
var refusalCodes = []kv.Code{
	kv.CodeBadRequest, kv.CodeBadContext, kv.CodeContextExpired, kv.CodeBadSession, kv.CodeNotFound, kv.CodePrecondition,
	kv.CodeContextRequired, kv.CodeTooLarge, kv.CodeTooManySiblings, kv.CodeWriteIDExpired, kv.CodeWriteIDReused, kv.CodeNotNumber,
	kv.CodeWrongKind, kv.CodeTaken, kv.CodeLinkedBucket,
}

// hasFailed reports whether a step's error is a failure. A refusal is not, and neither is the error of a read that a hedge has
// overtaken. Either would mark the caller's whole trace as failed.
func hasFailed(e trace.Event) bool {
	isOvertaken := e.Late && e.Kind == trace.KindRead
	return e.Error != "" && !isOvertaken && !slices.Contains(refusalCodes, kv.Code(e.Error))
}

// scriptCommands matches the Redis commands that can run a script, whose error code may be a key.
var scriptCommands = regexp.MustCompile(`(?i)^(EVAL|EXEC|PIPELINE)`)

// removeKeys returns a copy of a timeline whose spans name no key.
func removeKeys(original *trace.Timeline) *trace.Timeline {
	t := *original
	t.Key, t.Events = "", slices.Clone(t.Events)
	if t.Error != "" && t.Protocol != slowlog.HTTP && scriptCommands.MatchString(t.Command) {
		t.Error = "ERR"
	}
	for i := range t.Events {
		if e := &t.Events[i]; trace.MayNameKey(e.Error) {
			e.Error = "failed"
		}
	}
	return &t
}

func describeRequest(t *trace.Timeline) (a attributes) {
	a.addText("db.system.name", "starling")
	a.addText("db.namespace", t.Bucket)
	a.addText("db.operation.name", t.Command)
	a.addText("network.protocol.name", t.Protocol)
	if t.Protocol == slowlog.HTTP {
		method, route, _ := strings.Cut(t.Command, " ")
		a.addText("http.request.method", method)
		a.addText("http.route", route)
		a.addText("url.scheme", t.Scheme)
		a.addText("url.path", t.Path)
		a.addNumber("http.response.status_code", int64(t.Status))
	}
	a.addText("starling.key", string(t.Key))
	a.addText("starling.node", t.Node)
	a.addText("starling.error", t.Error)
	a.addText("starling.quorum", t.Quorum.String())
	a.addText("starling.waited_for.stage", t.WaitedFor.Stage)
	a.addText("starling.waited_for.node", t.WaitedFor.Node)
	a.addText("starling.waited_for.via", t.WaitedFor.Via)
	a.addNumber("starling.waited_for.microseconds", t.WaitedFor.Microseconds)
	a.addNumber("starling.dropped_events", int64(t.Dropped))
	return a
}

func describeEvent(e trace.Event) (a attributes) {
	a.addText("starling.node", e.Node)
	a.addText("starling.peer", e.Peer)
	a.addText("starling.text", e.Text)
	a.addText("starling.error", e.Error)
	a.addNumber("starling.peer_microseconds", e.PeerMicroseconds)
	a.addNumber("starling.round_trip_microseconds", e.RoundTripMicroseconds)
	if e.Late {
		a = append(a, attribute.Bool("starling.late", true))
	}
	if p := e.Placement; p != nil {
		a = append(a, attribute.Int("starling.partition", p.Partition), attribute.StringSlice("starling.replicas", p.Replicas))
	}
	return a
}

// attributes is a list whose methods leave out zero values.
type attributes []attribute.KeyValue

func (a *attributes) addText(name, text string) {
	if text != "" {
		*a = append(*a, attribute.String(name, cleanText(text)))
	}
}

func (a *attributes) addNumber(name string, n int64) {
	if n != 0 {
		*a = append(*a, attribute.Int64(name, n))
	}
}

// cleanText replaces invalid UTF-8. Protocol Buffers refuse it, so one binary key would fail a whole batch of spans.
func cleanText(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }
