package badgerengine

import (
	"context"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"

	"github.com/starling-kv/starling/node/storage/enginetest"
)

// spanRecorder is the tracer provider of a program that embeds a node. It records the names of spans, and passes
// the spans on to another provider.
type spanRecorder struct {
	trace.TracerProvider

	names []string
}

type recordingTracer struct {
	trace.Tracer

	recorder *spanRecorder
}

func (r *spanRecorder) Tracer(name string, o ...trace.TracerOption) trace.Tracer {
	return recordingTracer{r.TracerProvider.Tracer(name, o...), r}
}

func (r recordingTracer) Start(ctx context.Context, name string, o ...trace.SpanStartOption) (context.Context, trace.Span) {
	r.recorder.names = append(r.recorder.names, name)
	return r.Tracer.Start(ctx, name, o...) //nolint:spancheck // the caller ends the span
}

func installRecorder(t *testing.T) {
	t.Helper()
	previous, r := otel.GetTracerProvider(), &spanRecorder{TracerProvider: noop.NewTracerProvider()}
	otel.SetTracerProvider(r)
	t.Cleanup(func() { otel.SetTracerProvider(previous) })
}

// A program's provider receives the program's spans, whenever it was installed and whenever the tracers were created.
// OpenTelemetry treats the first provider of a process specially, so each case runs in a new process.
func TestProgramKeepsItsSpans(t *testing.T) {
	const variable = "STARLING_TEST_PROVIDER"
	installed := os.Getenv(variable)
	if installed == "" {
		for _, installed := range []string{"before", "after", "around the engine's"} {
			child := enginetest.SelfCommand("-test.run=^" + t.Name() + "$")
			child.Env = append(os.Environ(), variable+"="+installed)
			if output, err := child.CombinedOutput(); err != nil {
				t.Errorf("provider installed %s: %v\n%.2000s", installed, err, output)
			}
		}
		return
	}
	recorder := &spanRecorder{TracerProvider: noop.NewTracerProvider()}
	tracers := append(make([]trace.Tracer, 0, 3), otel.Tracer("early"))
	if installed == "before" {
		otel.SetTracerProvider(recorder)
	}
	s := openStore(t, newDisk(t))
	defer closeStore(t, s)
	tracers = append(tracers, otel.Tracer("middle"))
	if installed == "around the engine's" {
		recorder.TracerProvider = otel.GetTracerProvider()
	}
	if installed != "before" {
		emitSpans(t.Context(), tracers[0]) // no provider receives these
		otel.SetTracerProvider(recorder)
	}
	fillStore(t, s, 1, 2) // a write makes the engine wrap the provider
	for i, tracer := range append(tracers, otel.Tracer("late"), otel.Tracer("")) {
		recorder.names = nil
		if emitSpans(t.Context(), tracer); !slices.Equal(recorder.names, []string{"parent", "child"}) {
			t.Errorf("tracer %d: the provider received %q, want the parent and the child", i, recorder.names)
		}
	}
}

func emitSpans(ctx context.Context, tracer trace.Tracer) {
	ctx, parent := tracer.Start(ctx, "parent")
	defer parent.End()
	_, child := tracer.Start(ctx, "child")
	child.End()
}

// If the engine could not parse badger's description of a compaction, it would verify all tables every time.
func TestCompactionIsParsed(t *testing.T) {
	d := newFilledDisk(t)
	s := openStore(t, d)
	defer closeStore(t, s)
	var seen compactionRecorder
	subscribeToCompactions(&seen)
	defer unsubscribeFromCompactions(&seen)
	if err := d.lastEngine(t).db.DropPrefix([]byte("sstarts")); err != nil { // this compacts level 0
		t.Fatal(err)
	}
	if len(seen) != 1 || len(seen[0].inputs) != 2 || seen[0].inputs[0].level != 0 || seen[0].inputs[1].level != numLevels {
		t.Errorf("got %+v, want one compaction of level 0 into the last level", seen)
	}
}

type compactionRecorder []compaction

func (r *compactionRecorder) onCompaction(c *compaction) bool {
	*r = append(*r, *c)
	return true
}

func TestUntestedBadgerIsRefused(t *testing.T) {
	tested := debug.Module{Path: badgerModule, Version: testedBadger}
	for name, c := range map[string]struct {
		module  debug.Module
		refused bool
	}{
		"tested":     {tested, false},
		"not listed": {debug.Module{Path: "example.com/other", Version: "v1.0.0"}, false},
		"pinned":     {debug.Module{Path: badgerModule, Version: "v4.99.0", Replace: &tested}, false},
		"newer":      {debug.Module{Path: badgerModule, Version: "v4.99.0"}, true},
		"fork":       {debug.Module{Path: badgerModule, Replace: &debug.Module{Path: "a.b/c", Version: testedBadger}}, true},
		"local copy": {debug.Module{Path: badgerModule, Version: testedBadger, Replace: &debug.Module{Path: "../badger"}}, true},
	} {
		err := checkBadgerVersion(&debug.BuildInfo{Deps: []*debug.Module{&c.module}})
		if (err != nil) != c.refused || (c.refused && !strings.Contains(err.Error(), "go mod edit -replace")) {
			t.Errorf("%s: got %v, want refused=%t", name, err, c.refused)
		}
	}
	if err := checkBadgerVersion(nil); err != nil {
		t.Errorf("without build information: %v", err)
	}
	if text, err := os.ReadFile("../../../go.mod"); err != nil || !strings.Contains(string(text), badgerModule+" "+testedBadger+"\n") {
		t.Errorf("go.mod does not require badger %s (%v): see testedBadger for how to upgrade", testedBadger, err)
	}
}
