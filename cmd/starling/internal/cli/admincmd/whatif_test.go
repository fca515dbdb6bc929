package admincmd

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestWhatIfTable(t *testing.T) {
	none, some := whatif.Share{High: 0.00254}, whatif.Share{Ratio: 0.00294, Low: 0.0012, High: 0.0071}
	got := schema.WhatIf{
		Period: whatif.LastHour, Silent: map[string]string{"n3": "it does not answer"},
		Report: whatif.Report{
			Since:   time.Date(2026, 3, 1, 11, 10, 0, 0, time.UTC),
			Traffic: whatif.Traffic{Bucket: "carts", Reads: 118300, Surveyed: 1183, Writes: 100, Timed: 1},
			ByR: []whatif.Option{
				{N: 3, Count: 1, Missed: &some, MissedRemote: &none, Oldest: 0.143, P50: 0.00091, P99: 0.004, Failed: none},
				{N: 3, Count: 2, Now: true, Missed: &none, MissedRemote: &none, P50: 0.0016, P99: 0.011, Failed: none},
				{N: 2, Count: 1, Failed: none},
			},
			ByW: []whatif.Option{{N: 3, Count: 3, Now: true, Failed: whatif.Share{Ratio: 1, Low: 0.21, High: 1}}},
		},
	}
	var out strings.Builder
	if err := base.PrintPage(&out, func(p *base.Page) { printWhatIf(p, &got) }); err != nil {
		t.Fatal(err)
	}
	const want = `carts, last hour (since 11:10 UTC): about 118,300 reads, 1,183 surveyed; about 100 writes, 1 timed
                 READS THAT MISS A WRITE  10 MS AWAY     THE OLDEST  P50      P99    FAIL
reads   n=3 r=1  0.29% (0.12-0.71)        none (<0.25%)  140 ms      0.91 ms  4 ms   none (<0.25%)
        n=3 r=2  none (<0.25%)            none (<0.25%)  -           1.6 ms   11 ms  none (<0.25%)  <- now
writes  n=3 w=3  -                        -              -           -        -      100% (21-100)  <- now
r=1 would save 7 ms at p99, and miss a write in 1 of 340 reads.
Requests at n3 are not included: it does not answer
`
	if out.String() != want {
		t.Errorf("got\n%s\nwant\n%s", &out, want)
	}
}
