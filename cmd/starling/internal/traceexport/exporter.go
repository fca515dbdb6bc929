package traceexport

import (
	"context"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	oteltrace "go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

const (
	// maxQueued is the number of timelines that may wait for room in the SDK's own queue of spans.
	maxQueued = 256
	// flushTimeout is how long Close lets the collector receive the remaining spans.
	flushTimeout = 250 * time.Millisecond
	// maxTracestateBytes is the length up to which the W3C standard asks that a tracestate header be passed on.
	maxTracestateBytes = 512
)

// Options describes the exporting node.
type Options struct {
	Node, Zone, Version string
	// Rate limits the traces per second. It applies separately to requests with and without a traceparent, so that other
	// traffic cannot crowd out the spans that callers expect.
	Rate int
	// OmitsKeys leaves the names of keys out of the spans.
	OmitsKeys bool
}

// Exporter implements [trace.CountingExporter].
type Exporter struct {
	sampler                sampler
	omitsKeys              bool
	childLimit, rootLimit  *rate.Limiter
	queueFull, rateLimited atomic.Uint64

	queue     chan queuedTrace
	closing   chan struct{}
	converter sync.WaitGroup
	provider  *sdktrace.TracerProvider
	sender    *sender
}

type queuedTrace struct {
	timeline *trace.Timeline
	parent   oteltrace.SpanContext
}

// Start returns nil if the environment requests no export, or has a mistake, which Start logs. It does not wait for the
// collector. The caller must close the exporter.
func Start(ctx context.Context, o Options, log *zap.Logger) *Exporter {
	s, err := readSettings(os.Getenv)
	for _, warning := range s.warnings {
		log.Warn(warning)
	}
	if !s.enabled {
		return nil
	}
	var out *sender
	if err == nil {
		redirectLibraryLog(log)
		out, err = newSender(context.WithoutCancel(ctx), s, log)
	}
	if err != nil {
		_ = background.TraceExport.Report(log, err)
		log.Warn("traces are not exported", zap.Error(err))
		return nil
	}
	e := &Exporter{
		sampler: s.sampler, omitsKeys: o.OmitsKeys, sender: out, queue: make(chan queuedTrace, maxQueued), closing: make(chan struct{}),
		childLimit: rate.NewLimiter(rate.Limit(o.Rate), o.Rate), rootLimit: rate.NewLimiter(rate.Limit(o.Rate), o.Rate),
		// Unless it blocks, the SDK drops single spans, and does not say how many.
		provider: sdktrace.NewTracerProvider(sdktrace.WithBatcher(out, sdktrace.WithBlocking()),
			sdktrace.WithSampler(sdktrace.AlwaysSample()), sdktrace.WithResource(describeNode(ctx, o))),
	}
	e.converter.Go(func() { e.convertQueued(context.WithoutCancel(ctx)) })
	log.Info("exporting traces", zap.String("collector", s.endpoint.Host), zap.String("protocol", s.protocol), zap.Int("rate", o.Rate))
	return e
}

// describeNode returns the resource of all spans. The environment overrides the node's own attributes.
func describeNode(ctx context.Context, o Options) *resource.Resource {
	var own attributes
	own.addText("service.name", "starling")
	own.addText("service.version", o.Version)
	own.addText("service.instance.id", o.Node)
	own.addText("starling.zone", o.Zone)
	// After an error, r has the valid attributes. The provider reads the variables again, and logs the error.
	r, _ := resource.New(ctx, resource.WithAttributes(own...), resource.WithTelemetrySDK(), resource.WithFromEnv())
	return r
}

// Sample implements [trace.Exporter].
func (e *Exporter) Sample(traceparent, tracestate []byte) func(*trace.Timeline) {
	parent, limit := trace.ParseTraceparent(traceparent), e.rootLimit
	if parent.IsValid() {
		limit = e.childLimit
	}
	switch {
	case !e.sampler.isSampled(parent):
		return nil
	case !limit.Allow():
		e.rateLimited.Add(1)
		return nil
	case len(e.queue) == maxQueued: // recording the request would be wasted work
		e.queueFull.Add(1)
		return nil
	}
	caller := newSpanContext(parent, tracestate)
	return func(t *trace.Timeline) {
		select {
		case e.queue <- queuedTrace{t, caller}:
		default:
			e.queueFull.Add(1)
		}
	}
}

func newSpanContext(p trace.Parent, tracestate []byte) oteltrace.SpanContext {
	c := oteltrace.SpanContextConfig{TraceID: p.TraceID, SpanID: p.SpanID, TraceFlags: oteltrace.TraceFlags(p.Flags), Remote: p.IsValid()}
	if p.IsValid() && len(tracestate) <= maxTracestateBytes {
		c.TraceState, _ = oteltrace.ParseTraceState(string(tracestate)) // an invalid state does not invalidate the parent
	}
	return oteltrace.NewSpanContext(c)
}

// convertQueued passes timelines to the SDK until the exporter is closing and the queue is empty.
func (e *Exporter) convertQueued(ctx context.Context) {
	tracer := e.provider.Tracer("github.com/starling-kv/starling")
	for {
		select {
		case q := <-e.queue:
			if e.omitsKeys {
				q.timeline = removeKeys(q.timeline)
			}
			emitSpans(oteltrace.ContextWithSpanContext(ctx, q.parent), tracer, q.timeline)
		case <-e.closing:
			if len(e.queue) == 0 {
				return
			}
		}
	}
}

// Stats implements [trace.CountingExporter].
func (e *Exporter) Stats() trace.ExportStats {
	return trace.ExportStats{
		Sent: e.sender.sent.Load(), Failed: e.sender.failed.Load(), QueueFull: e.queueFull.Load(), RateLimited: e.rateLimited.Load(),
	}
}

// Close sends the remaining spans, or drops them after flushTimeout.
func (e *Exporter) Close() {
	// A deadline on Shutdown would leave the SDK's goroutine running. Failing its sends makes it finish.
	timer := time.AfterFunc(flushTimeout, e.sender.abort)
	defer timer.Stop()
	close(e.closing)
	e.converter.Wait()
	_ = e.provider.Shutdown(context.Background()) // the sender has logged any failure
}
