package datacmd

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

// traceWait limits how long a command waits for late replies, hints and read repair. It exceeds the default timeout of a
// request, after which a silent replica gets its hint.
const traceWait = 10 * time.Second

// traceFlags is the option of the commands that can trace their requests.
type traceFlags struct {
	Trace bool `help:"Print a timeline of the request on standard error, or add it to the JSON output."`
}

// AttemptTrace is one element of "traces" in the JSON output.
type AttemptTrace struct {
	Method       string        `json:"method"`
	Endpoint     string        `json:"endpoint"`
	Microseconds int64         `json:"microseconds"` // as measured by the client
	Error        string        `json:"error,omitempty"`
	Trace        *client.Trace `json:"trace,omitempty"`
	TraceError   string        `json:"trace_error,omitempty"` // why Trace is missing
}

// traceCollector gathers the attempts of one command.
type traceCollector struct {
	client   *client.Client
	attempts []client.TracedAttempt
}

// startTracing returns the context for the requests to trace. Without --trace, the collector stays empty.
func (f traceFlags) startTracing(ctx context.Context, cl *client.Client) (context.Context, *traceCollector) {
	c := &traceCollector{client: cl}
	if f.Trace {
		ctx = client.WithTrace(ctx, func(a client.TracedAttempt) { c.attempts = append(c.attempts, a) })
	}
	return ctx, c
}

// reportTraces fetches and prints the traces. For a successful command with JSON output it only returns them, to become part
// of the result. It returns no error, because the exit code must describe the request and not its trace.
func (c *traceCollector) reportTraces(ctx context.Context, env *base.Env, out base.OutputFlags, failed error) []AttemptTrace {
	traces := c.fetchTraces(ctx)
	switch {
	case len(traces) == 0:
	case !out.IsJSON():
		_ = base.PrintPage(env.Stderr, func(p *base.Page) { printAttempts(p, traces) })
	case failed != nil:
		_ = out.Print(env.Stdout, map[string]any{"traces": traces}, nil)
	}
	return traces
}

func (c *traceCollector) fetchTraces(ctx context.Context) []AttemptTrace {
	traces, until := make([]AttemptTrace, len(c.attempts)), time.Now().Add(traceWait)
	for i, a := range c.attempts {
		found, err := c.client.FetchTrace(ctx, a, max(time.Until(until), 0).Round(time.Millisecond))
		traces[i] = AttemptTrace{Method: a.Method, Endpoint: a.Endpoint, Microseconds: a.Took.Microseconds(), Trace: found}
		if a.Err != nil {
			traces[i].Error = a.Err.Error()
		}
		if err != nil {
			traces[i].TraceError = explainMissingTrace(a, err)
		}
	}
	return traces
}

func explainMissingTrace(a client.TracedAttempt, err error) string {
	switch code := client.CodeOf(a.Err); {
	case !errors.Is(err, client.ErrNoTrace) || a.Err == nil:
		return err.Error()
	case code == "":
		return a.Err.Error()
	default:
		return "the request failed with " + string(code)
	}
}
