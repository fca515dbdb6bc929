package admincmd

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/node/api/schema"
)

// WhatIfCmd implements starling whatif.
type WhatIfCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Today bool `help:"Use the samples since midnight UTC instead of the last hour."`
	N     int  `name:"n" placeholder:"COUNT" help:"Show the table for this smaller replication factor."`

	Bucket string `arg:"" optional:"" help:"The bucket. Default: all buckets combined."`
}

// Help returns the long description that --help prints for the command.
func (*WhatIfCmd) Help() string {
	return `Each node samples one in 100 reads and writes, and records how every replica responds. For each
r and w, the table estimates how many reads would have missed an acknowledged write, how long
requests would have taken, and how many would have failed. The ranges in parentheses show the
uncertainty. The command changes nothing. docs/stale-reads.md explains the columns.

Examples:
  starling whatif carts
  starling whatif carts --today --n 2
  starling whatif -o json`
}

// Run prints the estimated stale reads, latency and failures for each choice of r and w, from samples of the
// whole cluster.
func (c *WhatIfCmd) Run(ctx context.Context, env *base.Env) error {
	if strings.Contains(c.Bucket, "/") {
		return base.Usagef("invalid bucket %s: give only its name, such as carts", c.Bucket)
	}
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	got, err := c.fetchEstimate(ctx, cluster)
	if err != nil {
		return err
	}
	if c.N != 0 {
		other := func(o whatif.Option) bool { return o.N != c.N }
		got.ByR, got.ByW = slices.DeleteFunc(got.ByR, other), slices.DeleteFunc(got.ByW, other)
		if len(got.ByR)+len(got.ByW) == 0 && got.Surveyed+got.Timed > 0 {
			return base.Usagef("no estimate for --n %d: use a value from 1 to the n that the requests use", c.N)
		}
	}
	return c.Print(env.Stdout, got, func(p *base.Page) { printWhatIf(p, &got) })
}

// fetchEstimate asks one node to collect the sampled requests of all nodes, and to estimate the effects of
// each r and w from them.
func (c *WhatIfCmd) fetchEstimate(ctx context.Context, cluster schema.Cluster) (got schema.WhatIf, err error) {
	target := "/whatif"
	if c.Bucket != "" {
		target += "/" + url.PathEscape(c.Bucket)
	}
	if c.Today {
		target += "?period=" + string(whatif.Today)
	}
	first := base.FindAnyAdminEndpoint(ctx, cluster)
	if first.Err != nil {
		return got, first.Err
	}
	err = base.GetJSON(ctx, first.URL+target, &got)
	return got, err
}

func printWhatIf(p *base.Page, got *schema.WhatIf) {
	of := cmp.Or(base.Printable(got.Bucket), "all buckets") + ", last hour"
	if got.Period == whatif.Today {
		of = strings.TrimSuffix(of, "last hour") + "today"
	}
	if got.Surveyed+got.Timed == 0 {
		p.Linef("%s: no samples. Each node samples one request in %d, and tracks only its busiest buckets separately.", of, whatif.SampleInterval)
	} else {
		p.Linef("%s (since %s UTC): about %s reads, %s surveyed; about %s writes, %s timed", of, got.Since.UTC().Format("15:04"),
			humanize.Comma(int64(got.Reads)), humanize.Comma(int64(got.Surveyed)),
			humanize.Comma(int64(got.Writes)), humanize.Comma(int64(got.Timed)))
		reads, writes := optionsForCurrentN(got.ByR), optionsForCurrentN(got.ByW)
		p.AddRow("", "", "READS THAT MISS A WRITE", "10 MS AWAY", "THE OLDEST", "P50", "P99", "FAIL")
		printOptions(p, "reads", "r", reads)
		printOptions(p, "writes", "w", writes)
		printLowerRAdvice(p, reads)
	}
	if len(got.Busiest) > 0 {
		p.Linef("")
		p.AddRow("BUSIEST BUCKETS", "READS", "WRITES")
	}
	for _, b := range got.Busiest {
		p.AddRow(base.Printable(b.Bucket), humanize.Comma(int64(b.Reads)), humanize.Comma(int64(b.Writes)))
	}
	printSilentNodes(p, "Requests at", got.Silent)
}

// optionsForCurrentN returns the r and w options for the replication factor that most sampled requests used.
// If no option is marked as current, it returns all of them.
func optionsForCurrentN(all []whatif.Option) []whatif.Option {
	i := slices.IndexFunc(all, func(o whatif.Option) bool { return o.Now })
	return slices.DeleteFunc(slices.Clone(all), func(o whatif.Option) bool { return i >= 0 && o.N != all[i].N })
}

func printOptions(p *base.Page, what, letter string, options []whatif.Option) {
	for _, o := range options {
		failed := formatShare(&o.Failed)
		if o.Now {
			failed += "  <- now"
		}
		p.AddRow(what, fmt.Sprintf("n=%d %s=%d", o.N, letter, o.Count), formatShare(o.Missed), formatShare(o.MissedRemote),
			formatLatency(o.Oldest), formatLatency(o.P50), formatLatency(o.P99), failed)
		what = ""
	}
}

// printLowerRAdvice prints how much latency lowering r by one would save, and how many stale reads it would
// cause.
func printLowerRAdvice(p *base.Page, reads []whatif.Option) {
	i := slices.IndexFunc(reads, func(o whatif.Option) bool { return o.Now })
	if i < 1 || reads[i-1].Missed == nil || reads[i].P99 <= reads[i-1].P99 {
		return
	}
	lower := reads[i-1]
	often := "fewer than 1 of " + humanize.Comma(int64(1/lower.Missed.High))
	switch {
	case lower.Missed.Ratio >= minShare:
		often = "1 of " + humanize.Comma(int64(math.Round(1/lower.Missed.Ratio)))
	case lower.Missed.High > 0.5:
		return // too few samples for a useful estimate
	}
	p.Linef("r=%d would save %s at p99, and miss a write in %s reads.", lower.Count, formatLatency(reads[i].P99-lower.P99), often)
}

// minShare is the smallest fraction of requests that is printed as a number instead of "none".
const minShare = 1e-6

func formatShare(s *whatif.Share) string {
	switch {
	case s == nil:
		return "-"
	case s.Ratio < minShare:
		return "none (<" + formatTwoDigits(100*s.High) + "%)"
	}
	return formatTwoDigits(100*s.Ratio) + "% (" + formatTwoDigits(100*s.Low) + "-" + formatTwoDigits(100*s.High) + ")"
}

func formatLatency(s float64) string {
	switch {
	case s == 0:
		return "-"
	case s < 1:
		return formatTwoDigits(1000*s) + " ms"
	case s < 60:
		return formatTwoDigits(s) + " s"
	}
	return (time.Duration(s) * time.Second).String()
}

// formatTwoDigits rounds to two significant digits and at most four decimals, without an exponent.
func formatTwoDigits(v float64) string {
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'g', 2, 64), 64) // cannot fail: FormatFloat produced the text
	return humanize.FtoaWithDigits(rounded, 4)
}
