package datacmd

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

// A slow attempt keeps its timeline even if a fast retry follows.
func TestPrintAttempts(t *testing.T) {
	fast := trace.Timeline{Request: trace.Request{Bucket: "carts", Key: "ann"}, Node: "n1", Microseconds: 100}
	slow := fast
	slow.Microseconds, slow.Error, slow.Dropped = 160_000, "timeout", 2
	slow.Quorum, slow.WaitedFor = trace.Quorum{N: 3, W: "all"}, trace.LongestWait{Stage: "disk", Node: "n2", Microseconds: 90_000}
	slow.Nodes = []trace.Node{{Name: "n2", Zone: "b", RoundTripMicroseconds: 8000}, {Name: "n1", Zone: "a"}}
	slow.Events = []trace.Event{
		{ID: 1, Node: "n1", Text: "plan\x1b\tann"},
		{ID: 2, Node: "n1", Text: "write to n2", Microseconds: 115_000},
		{ID: 3, Node: "n1", Text: "write to n3", StartMicroseconds: 10_000, Microseconds: 900_000, Late: true, Error: "no reply"},
		{ID: 5, Parent: 2, Node: "n2", Text: "commit", StartMicroseconds: 20_000, Microseconds: 90_000},
		{ID: 4, Node: "n1", Text: "repair", StartMicroseconds: 910_000, Microseconds: 10, Late: true, Pending: true},
	}
	var got strings.Builder
	err := base.PrintPage(&got, func(p *base.Page) {
		printAttempts(p, []AttemptTrace{
			{Method: "HEAD", Endpoint: "http://n4", TraceError: "connection refused"},
			{Method: "HEAD", Trace: new(fast)},
			{Method: "PUT", Trace: &slow},
			{Method: "PUT", Trace: &fast, Microseconds: 50_100},
		})
	})
	const want = `HEAD at http://n4 took 0.00 ms, and has no trace: connection refused
HEAD carts/ann at n1, to read the context: ok in 0.10 ms

PUT carts/ann at n1 (n=3 w=all): timeout in 160.00 ms
START ms   TOOK ms                      NODE  STEP
    0.00            |*               |  n1    plan ann
    0.00    115.00  |============    |  n1    write to n2
   20.00     90.00  |  ==========    |  n2      commit
   10.00    900.00  | ===============>  n1    write to n3: no reply
  910.00      0.01  |                >  n1    repair: still in progress
2 more steps were not recorded.
Zones: n1 in a, n2 in b (round trip 8.00 ms).
Waited longest for the disk of n2: 90.00 ms of 160.00 ms.

PUT carts/ann at n1: ok in 0.10 ms
START ms   TOOK ms    NODE  STEP
The client waited 50.00 ms more: on the network to n1, or before n1 read the request.
Waited for no replica, disk or queue.
`
	if err != nil || got.String() != want {
		t.Errorf("got %v\n%s\nwant\n%s", err, &got, want)
	}
}
