package traceexport

import (
	"fmt"
	"math/rand/v2"
	"os"
	"testing"

	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	oteltrace "go.opentelemetry.io/otel/trace"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

// Services that sample by ratio must choose the same traces, or each trace has gaps.
func TestSamplerAgreesWithSDK(t *testing.T) {
	t.Setenv("OTEL_TRACES_SAMPLER_ARG", "0.25")
	const requests = 1000
	for name, ratio := range map[string]float64{"always_on": 1, "always_off": 0, "traceidratio": 0.25} {
		for _, prefix := range []string{"", "parentbased_"} {
			t.Setenv("OTEL_TRACES_SAMPLER", prefix+name)
			s, err := readSampler(os.Getenv)
			if err != nil {
				t.Fatal(err)
			}
			tracer, roots := sdktrace.NewTracerProvider().Tracer(""), 0.0
			for i := range requests {
				header := fmt.Sprintf("00-%016x%016x-%s-%02x", rand.Uint64(), rand.Uint64(), callerSpan, i%2)
				_, span := tracer.Start(propagation.TraceContext{}.Extract(t.Context(), propagation.MapCarrier{"traceparent": header}), "")
				span.End()
				if s.isSampled(trace.ParseTraceparent([]byte(header))) != span.SpanContext().IsSampled() {
					t.Fatalf("%s%s differs for %s", prefix, name, header)
				}
				if s.isSampled(trace.Parent{}) {
					roots++
				}
			}
			if share := roots / requests; share < ratio-0.1 || share > ratio+0.1 {
				t.Errorf("%s%s samples %v of the requests without a parent", prefix, name, share)
			}
		}
	}
}

func TestTraceparentAgreesWithSDK(t *testing.T) {
	valid := string(sampledParent)
	for _, header := range []string{
		valid, "", valid[:54], valid + "0", valid + "-x", "01" + valid[2:] + "-x", "ff" + valid[2:], "00-A" + valid[4:], "00-g" + valid[4:],
		fmt.Sprintf("00-%032d-%s-01", 0, callerSpan), fmt.Sprintf("00-%s-%016d-01", callerTrace, 0),
	} {
		ctx := propagation.TraceContext{}.Extract(t.Context(), propagation.MapCarrier{"traceparent": header})
		if got, want := newSpanContext(trace.ParseTraceparent([]byte(header)), nil), oteltrace.SpanContextFromContext(ctx); !got.Equal(want) {
			t.Errorf("%q: got %v, want %v", header, got, want)
		}
	}
}
