package traceexport

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	"github.com/go-logr/logr"
	"github.com/go-logr/logr/funcr"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	oteltrace "go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/internal/diagnostics/background"
)

// sender wraps the OTLP exporter, to count its results and to interrupt it. It implements [sdktrace.SpanExporter].
type sender struct {
	otlp         *otlptrace.Exporter
	sent, failed atomic.Uint64 // in traces

	aborted context.Context
	abort   func() // fails the current send and all later ones

	log      *zap.Logger
	warnings rate.Sometimes
}

func newSender(ctx context.Context, s settings, log *zap.Logger) (*sender, error) {
	otlp, err := otlptrace.New(ctx, newClient(s))
	if err != nil {
		return nil, err
	}
	aborted, abort := context.WithCancel(ctx)
	return &sender{otlp: otlp, aborted: aborted, abort: abort, log: log, warnings: rate.Sometimes{Interval: time.Minute}}, nil
}

func newClient(s settings) otlptrace.Client {
	endpoint := s.endpoint.String()
	switch {
	case s.protocol == protocolGRPC:
		return otlptracegrpc.NewClient(otlptracegrpc.WithEndpointURL(endpoint))
	case s.endpoint.Scheme == schemeTLS:
		return otlptracehttp.NewClient(otlptracehttp.WithEndpointURL(endpoint), otlptracehttp.WithProxy(chooseProxyForTLS))
	}
	return otlptracehttp.NewClient(otlptracehttp.WithEndpointURL(endpoint))
}

// chooseProxyForTLS is the default choice of a proxy, but refuses a request without TLS. The HTTP client would otherwise follow a
// redirect, and repeat the spans and the headers in plain text. The library has no other hook that sees each request.
func chooseProxyForTLS(r *http.Request) (*url.URL, error) {
	if r.URL.Scheme != schemeTLS {
		return nil, errors.New("the https endpoint redirects to a URL without TLS")
	}
	return http.ProxyFromEnvironment(r)
}

// ExportSpans sends one batch. It handles a failure itself, because the SDK would log every one.
func (s *sender) ExportSpans(ctx context.Context, spans []sdktrace.ReadOnlySpan) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.aborted, cancel)() //nolint:contextcheck // either context ends the send
	counter, err := &s.sent, s.aborted.Err()
	if err == nil {
		err = s.otlp.ExportSpans(ctx, spans)
	}
	if background.TraceExport.Report(s.log, err) != nil {
		counter = &s.failed
		s.warnings.Do(func() {
			s.log.Warn("dropping traces: check the collector, OTEL_EXPORTER_OTLP_ENDPOINT and OTEL_EXPORTER_OTLP_PROTOCOL", zap.Error(err))
		})
	}
	for _, span := range spans {
		if span.SpanKind() == oteltrace.SpanKindServer { // each trace has one
			counter.Add(1)
		}
	}
	return nil
}

// Shutdown closes the connection to the collector.
func (s *sender) Shutdown(ctx context.Context) error {
	s.abort()
	return s.otlp.Shutdown(ctx)
}

// redirectLibraryLog sends the library's complaints to the node's log. By default they go to standard error as plain text, with
// details that quote a malformed header, and so perhaps a credential.
func redirectLibraryLog(log *zap.Logger) {
	const message = "the OpenTelemetry library reports a problem: check the OTEL_ variables"
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { log.Warn(message, zap.Error(err)) }))
	sink := funcr.New(func(_, text string) { log.Warn(message, zap.String("error", text)) },
		funcr.Options{RenderArgsHook: func([]any) []any { return nil }}).GetSink()
	otel.SetLogger(logr.New(endpointFilter{sink}))
}

// endpointFilter drops the library's complaints about the endpoint's syntax. The library does not use its own result, and refuses a
// valid gRPC endpoint such as 192.0.2.1:4317.
type endpointFilter struct{ logr.LogSink }

// Error implements [logr.LogSink].
func (f endpointFilter) Error(err error, message string, details ...any) {
	if message != "parse url" {
		f.LogSink.Error(err, message, details...)
	}
}
