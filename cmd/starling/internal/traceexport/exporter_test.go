package traceexport

import (
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel"
	collectorpb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	"go.uber.org/goleak"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

const (
	callerTrace = "4bf92f3577b34da6a3ce929d0e0e4736"
	callerSpan  = "00f067aa0ba902b7"
)

var sampledParent = []byte("00-" + callerTrace + "-" + callerSpan + "-01")

// forwardedWrite has seven spans.
var forwardedWrite = &trace.Timeline{
	Request: trace.Request{Protocol: "http", Command: "PUT /kv/", Bucket: "carts", Key: "ann\xff", Scheme: "https", Path: "/kv/carts"},
	Node:    "n1", Start: time.Unix(0, 0), Microseconds: 900, Status: 504, Error: "timeout",
	Summary: trace.Summary{WaitedFor: trace.LongestWait{Stage: "replica", Node: "n3"}},
	Events: []trace.Event{
		{ID: 1, Kind: trace.KindPlan, Text: "ann\xff"},
		{ID: 2, Kind: trace.KindForward, Peer: "n2", StartMicroseconds: 10, Microseconds: 880},
		{ID: 3, Parent: 2, Kind: trace.KindRead, Peer: "n3", StartMicroseconds: 20, Microseconds: 900, Late: true, Error: "no reply"},
		{ID: 4, Parent: 2, Kind: trace.KindWrite, Peer: "n3", StartMicroseconds: 30, Microseconds: 800, Error: "no reply"},
		{ID: 5, Parent: 2, Kind: trace.KindWrite, Peer: "n4", StartMicroseconds: 30, Microseconds: 100},
		{ID: 6, Parent: 5, Kind: trace.KindQueue, StartMicroseconds: 40, Microseconds: 10},
		{ID: 7, Parent: 5, Kind: trace.KindSync, StartMicroseconds: 50, Microseconds: 70},
		{ID: 8, Parent: 2, Kind: trace.KindHint, Peer: "n3", StartMicroseconds: 830},
	},
}

func TestMain(m *testing.M) {
	for _, v := range os.Environ() {
		if name, _, _ := strings.Cut(v, "="); strings.HasPrefix(name, "OTEL_") {
			_ = os.Unsetenv(name) // the tests must not reach the developer's own collector
		}
	}
	goleak.VerifyTestMain(m)
}

// collector is an OTLP server. It responds to a batch only once the test has taken it.
type collector struct {
	collectorpb.UnimplementedTraceServiceServer

	batches chan batch
}

type batch struct {
	request *collectorpb.ExportTraceServiceRequest
	apiKey  []string
}

func (c *collector) Export(ctx context.Context, r *collectorpb.ExportTraceServiceRequest) (*collectorpb.ExportTraceServiceResponse, error) {
	select {
	case c.batches <- batch{r, metadata.ValueFromIncomingContext(ctx, "api-key")}:
	case <-ctx.Done():
	}
	return new(collectorpb.ExportTraceServiceResponse), ctx.Err()
}

func (c *collector) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var request collectorpb.ExportTraceServiceRequest
	if body, err := io.ReadAll(r.Body); err != nil || r.URL.Path != "/v1/traces" || proto.Unmarshal(body, &request) != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	_, _ = c.Export(metadata.NewIncomingContext(r.Context(), metadata.MD(r.Header)), &request)
}

// startCollector starts a collector, and names it in the environment.
func startCollector(t *testing.T, protocol string) *collector {
	t.Helper()
	c := &collector{batches: make(chan batch)}
	t.Setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
	if protocol == protocolHTTP {
		server := httptest.NewServer(c)
		t.Cleanup(server.Close)
		t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", server.URL)
		return c
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	collectorpb.RegisterTraceServiceServer(server, c)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://"+listener.Addr().String())
	return c
}

// startExporter sets variables of the form NAME=VALUE, with the prefix OTEL_ added, and calls Start.
func startExporter(t *testing.T, rate int, variables string) (*Exporter, *observer.ObservedLogs) {
	t.Helper()
	for v := range strings.FieldsSeq(variables) {
		name, value, _ := strings.Cut(v, "=")
		t.Setenv("OTEL_"+name, value)
	}
	core, logs := observer.New(zap.WarnLevel)
	return Start(t.Context(), Options{Node: "n1", Rate: rate}, zap.New(core)), logs
}

func checkAttributes(t *testing.T, got []*commonpb.KeyValue, want ...string) {
	t.Helper()
	for _, pair := range want {
		if !slices.ContainsFunc(got, func(a *commonpb.KeyValue) bool { return a.GetKey()+"="+a.GetValue().GetStringValue() == pair }) {
			t.Errorf("no attribute %s in %v", pair, got)
		}
	}
}

func TestSpansJoinTheCallersTrace(t *testing.T) {
	for _, protocol := range []string{protocolHTTP, protocolGRPC} {
		t.Run(protocol, func(t *testing.T) {
			c, global := startCollector(t, protocol), otel.GetTracerProvider()
			e, logs := startExporter(t, 1,
				"BSP_MAX_EXPORT_BATCH_SIZE=7 SERVICE_NAME=kv RESOURCE_ATTRIBUTES=team=shop EXPORTER_OTLP_HEADERS=api-key=k")
			defer e.Close()
			e.Sample(sampledParent, []byte("vendor=1"))(forwardedWrite)
			var b batch
			select {
			case b = <-c.batches:
			case <-time.After(30 * time.Second):
				t.Fatalf("no spans arrived: %v", logs.All())
			}
			if err := e.provider.ForceFlush(t.Context()); err != nil || e.Stats() != (trace.ExportStats{Sent: 1}) {
				t.Errorf("%+v, %v", e.Stats(), err)
			}
			if !slices.Equal(b.apiKey, []string{"k"}) || otel.GetTracerProvider() != global {
				t.Errorf("header %q, global provider %T", b.apiKey, otel.GetTracerProvider())
			}
			all := b.request.GetResourceSpans()[0]
			spans := all.GetScopeSpans()[0].GetSpans()
			slices.Reverse(spans)
			checkAttributes(t, all.GetResource().GetAttributes(), "service.name=kv", "service.instance.id=n1", "team=shop")
			checkAttributes(t, spans[0].GetAttributes(), "db.namespace=carts", "starling.key=ann\uFFFD", "starling.waited_for.node=n3",
				"http.request.method=PUT", "http.route=/kv/", "url.scheme=https", "url.path=/kv/carts", "error.type=timeout")
			names := map[string]string{callerSpan: "caller"}
			var got strings.Builder
			for _, s := range spans {
				if hex.EncodeToString(s.GetTraceId()) != callerTrace || s.GetTraceState() != "vendor=1" {
					t.Errorf("outside the caller's trace: %v", s)
				}
				names[hex.EncodeToString(s.GetSpanId())] = s.GetName()
				fmt.Fprintf(&got, "\n%s > %s %d-%d %q", names[hex.EncodeToString(s.GetParentSpanId())], s.GetName(),
					s.GetStartTimeUnixNano()/1000, s.GetEndTimeUnixNano()/1000, s.GetStatus().GetMessage())
				for _, event := range s.GetEvents() {
					fmt.Fprintf(&got, ", %s at %d", event.GetName(), event.GetTimeUnixNano()/1000)
				}
			}
			const want = `
caller > PUT /kv/ 0-900 "timeout", plan at 0
PUT /kv/ > forward n2 10-890 "", hint n3 at 830
forward n2 > read n3 20-920 ""
forward n2 > write n3 30-830 "no reply"
forward n2 > write n4 30-130 ""
write n4 > queue 40-50 ""
write n4 > sync 50-120 ""`
			if got.String() != want {
				t.Errorf("got %s\nwant %s", &got, want)
			}
		})
	}
}

func TestHangingCollectorDelaysNothing(t *testing.T) {
	for _, protocol := range []string{protocolHTTP, protocolGRPC} {
		t.Run(protocol, func(t *testing.T) {
			const requests = 2 * maxQueued
			startCollector(t, protocol)
			e, logs := startExporter(t, requests, "BSP_MAX_QUEUE_SIZE=4")
			began, exportLate := time.Now(), e.Sample(nil, nil)
			for range requests - 1 {
				if export := e.Sample(sampledParent, nil); export != nil {
					export(forwardedWrite)
				}
			}
			exportLate(forwardedWrite)
			e.Close()
			if took := time.Since(began); took > 5*time.Second { // a send times out after 10 seconds
				t.Errorf("took %v", took)
			}
			if s := e.Stats(); s.QueueFull == 0 || s.Failed+s.QueueFull != requests || logs.Len() != 1 {
				t.Errorf("%+v, warnings %v", s, logs.All())
			}
		})
	}
}

func TestTraceparentCannotExceedTheRate(t *testing.T) {
	startCollector(t, protocolHTTP)
	e, _ := startExporter(t, 1, "")
	defer e.Close()
	unsampled := []byte("00-" + callerTrace + "-" + callerSpan + "-00")
	allocations := testing.AllocsPerRun(999, func() {
		e.Sample(sampledParent, nil)
		e.Sample(unsampled, nil)
	})
	if limited := e.Stats().RateLimited; limited < 990 || limited > 999 || allocations != 0 {
		t.Errorf("%d of 1000 requests were skipped, with %v allocations each", limited, allocations)
	}
	if e.Sample(nil, nil) == nil {
		t.Error("requests with a traceparent have used up the limit of the others")
	}
}

func TestVariablesAreHonoredOrReported(t *testing.T) {
	startCollector(t, protocolHTTP)
	for _, tt := range []struct {
		variables string
		exports   bool
		warning   string
	}{
		{"", true, ""},
		{"EXPORTER_OTLP_ENDPOINT= SERVICE_NAME=kv", false, ""},
		{"SDK_DISABLED=TRUE", false, ""},
		{"SDK_DISABLED=false", true, ""},
		{"TRACES_EXPORTER=none", false, ""},
		{"TRACES_EXPORTER=zipkin", false, "use otlp"},
		{"TRACES_EXPORTER=console,otlp", true, "console"},
		{"EXPORTER_OTLP_TRACES_ENDPOINT=user:secret@", false, "TRACES_ENDPOINT"},
		{"EXPORTER_OTLP_INSECURE=false", true, "INSECURE=false is ignored"},
		{"EXPORTER_OTLP_INSECURE=true", true, ""},
		{"EXPORTER_OTLP_TRACES_PROTOCOL=thrift", false, "thrift"},
		{"EXPORTER_OTLP_PROTOCOL=http/json", true, "sends http/protobuf"},
		{"EXPORTER_OTLP_HEADERS=secret", true, "parse headers"},
		{"EXPORTER_OTLP_CERTIFICATE=missing.pem", true, "missing.pem"},
		{"RESOURCE_ATTRIBUTES=team", true, "partial resource"},
		{"TRACES_SAMPLER=xray", false, "xray"},
		{"TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG=NaN", false, "from 0 to 1"},
		{"BSP_MAX_QUEUE_SIZE=-1", false, "QUEUE_SIZE"},
		{"BSP_SCHEDULE_DELAY=0", false, "DELAY"},
		{"PROPAGATORS=tracecontext,b3", true, "b3"},
		{"METRICS_EXPORTER=otlp", true, "/metrics"},
	} {
		t.Run(tt.variables, func(t *testing.T) {
			e, logs := startExporter(t, 1, tt.variables)
			if e != nil {
				e.Close()
			}
			logged := fmt.Sprint(logs.All())
			isReported := strings.Contains(logged, tt.warning) && (logs.Len() == 0) == (tt.warning == "")
			if (e != nil) != tt.exports || !isReported || strings.Contains(logged, "secret") {
				t.Errorf("exports: %t, warnings: %s", e != nil, logged)
			}
		})
	}
}

// A step's error is free text, which can quote any key of the request.
func TestKeysCanBeLeftOut(t *testing.T) {
	c := startCollector(t, protocolHTTP)
	t.Setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "3")
	e := Start(t.Context(), Options{Rate: 1, OmitsKeys: true}, zap.NewNop())
	defer e.Close()
	e.Sample(nil, nil)(&trace.Timeline{
		Request: trace.Request{Protocol: "http", Command: "PUT /kv/", Bucket: "carts", Key: "secret"},
		Events: []trace.Event{
			{ID: 1, Kind: trace.KindPlan, Placement: &trace.Placement{Key: "secret"}},
			{ID: 2, Kind: trace.KindWrite, Microseconds: 1, Error: "decode carts/secret: damaged"},
			{ID: 3, Kind: trace.KindWrite, Microseconds: 1, Error: "disk_full"},
		},
	})
	got := (<-c.batches).request.String()
	if strings.Contains(got, "secret") || !strings.Contains(got, "carts") || !strings.Contains(got, "disk_full") {
		t.Errorf("got %s", got)
	}
}

func TestScriptErrorCodeIsLeftOutWithKeys(t *testing.T) {
	for command, want := range map[string]string{"EVALSHA": "ERR", "PIPELINE": "ERR", "LPUSH": "ANN"} {
		if got := removeKeys(&trace.Timeline{Request: trace.Request{Protocol: "redis", Command: command}, Error: "ANN"}); got.Error != want {
			t.Errorf("%s: the error is %s, want %s", command, got.Error, want)
		}
	}
}

func TestRefusalFailsNoSpan(t *testing.T) {
	c := startCollector(t, protocolHTTP)
	e, _ := startExporter(t, 1, "BSP_MAX_EXPORT_BATCH_SIZE=2")
	defer e.Close()
	e.Sample(nil, nil)(&trace.Timeline{
		Request: trace.Request{Protocol: "http", Command: "PUT /kv/"}, Status: http.StatusPreconditionFailed, Error: "precondition",
		Events: []trace.Event{{ID: 1, Kind: trace.KindForward, Microseconds: 1, Error: "precondition"}},
	})
	for _, s := range (<-c.batches).request.GetResourceSpans()[0].GetScopeSpans()[0].GetSpans() {
		checkAttributes(t, s.GetAttributes(), "starling.error=precondition")
		if s.GetStatus().GetCode() != 0 || strings.Contains(s.String(), "error.type") {
			t.Errorf("got %v", s)
		}
	}
}
