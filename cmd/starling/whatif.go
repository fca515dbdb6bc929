package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

type whatifCmd struct {
	reach
	printer

	Today bool `help:"Cover the time since midnight UTC, not the last hour."`
	N     int  `name:"n" placeholder:"COUNT" help:"Show the table for a smaller number of replicas."`

	Bucket string `arg:"" optional:"" help:"BUCKET. Default: all buckets together."`
}

// Help is the detail below the flags.
func (*whatifCmd) Help() string {
	return `Each node samples one read and one write in 100, and notes what all owners answer. The
table shows for each r and w how many reads would have missed an acknowledged write, how
long requests would have taken, and how many would have failed. Ranges in brackets say how
sure a figure is. The command changes nothing. docs/watch.md explains the columns.

Examples:
  starling whatif carts
  starling whatif carts --today --n 2
  starling whatif -o json`
}

// Run prints the estimate of the whole cluster.
func (c *whatifCmd) Run(ctx context.Context, w *world) error {
	if strings.Contains(c.Bucket, "/") {
		return usage("%s: name a bucket alone, such as carts", c.Bucket)
	}
	cluster, err := c.cluster(ctx)
	if err != nil {
		return err
	}
	got, err := c.ask(ctx, cluster)
	if err != nil {
		return err
	}
	if c.N != 0 {
		other := func(o whatif.Option) bool { return o.N != c.N }
		got.ByR, got.ByW = slices.DeleteFunc(got.ByR, other), slices.DeleteFunc(got.ByW, other)
		if len(got.ByR)+len(got.ByW) == 0 && got.Surveyed+got.Timed > 0 {
			return usage("--n %d: use 1 up to the n of the requests; no node holds the copies of a larger n", c.N)
		}
	}
	return c.print(w.stdout, got, func(p *page) { showWhatIf(p, &got) })
}

// ask has one node gather the estimate: the one that told of the cluster, unless it runs a previous release.
func (c *whatifCmd) ask(ctx context.Context, cluster schema.Cluster) (got schema.WhatIf, err error) {
	target := "/whatif"
	if c.Bucket != "" {
		target += "/" + url.PathEscape(c.Bucket)
	}
	if c.Today {
		target += "?period=" + string(whatif.Today)
	}
	first := admitted(ctx, cluster)
	if first.err != nil {
		return got, first.err
	}
	if err = look(ctx, first.url+target, &got); !isNoRoute(err) {
		return got, err
	}
	for _, o := range operators(ctx, cluster, func(n schema.Node) bool { return n.Alive && n.Name != first.name }) {
		if o.err != nil {
			continue
		}
		if err = look(ctx, o.url+target, &got); !isNoRoute(err) {
			return got, err
		}
	}
	return got, errors.New("the nodes run a previous release, which takes no samples: upgrade them")
}

func isNoRoute(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == schema.CodeNoRoute
}

func showWhatIf(p *page, got *schema.WhatIf) {
	of := cmp.Or(printable(got.Bucket), "all buckets") + ", last hour"
	if got.Period == whatif.Today {
		of = strings.TrimSuffix(of, "last hour") + "today"
	}
	if got.Surveyed+got.Timed == 0 {
		p.linef("%s: no samples. Each node samples one request in %d, and keeps its busiest buckets apart.", of, whatif.Every)
	} else {
		p.linef("%s (since %s UTC): about %s reads, %s surveyed; about %s writes, %s timed", of, got.Since.UTC().Format("15:04"),
			humanize.Comma(int64(got.Reads)), humanize.Comma(int64(got.Surveyed)),
			humanize.Comma(int64(got.Writes)), humanize.Comma(int64(got.Timed)))
		reads, writes := ofPresentN(got.ByR), ofPresentN(got.ByW)
		p.row("", "", "READS THAT MISS A WRITE", "10 MS AWAY", "THE OLDEST", "P50", "P99", "FAIL")
		showOptions(p, "reads", "r", reads)
		showOptions(p, "writes", "w", writes)
		showLowerR(p, reads)
	}
	if len(got.Busiest) > 0 {
		p.linef("")
		p.row("BUSIEST BUCKETS", "READS", "WRITES")
	}
	for _, b := range got.Busiest {
		p.row(printable(b.Bucket), humanize.Comma(int64(b.Reads)), humanize.Comma(int64(b.Writes)))
	}
	for _, name := range slices.SortedFunc(maps.Keys(got.Silent), compareNames) {
		p.linef("Requests at %s are left out: %s", name, got.Silent[name])
	}
}

// ofPresentN returns the options with the n that most requests chose, or all if that n is not among them.
func ofPresentN(all []whatif.Option) []whatif.Option {
	i := slices.IndexFunc(all, func(o whatif.Option) bool { return o.Now })
	return slices.DeleteFunc(slices.Clone(all), func(o whatif.Option) bool { return i >= 0 && o.N != all[i].N })
}

func showOptions(p *page, what, letter string, options []whatif.Option) {
	for _, o := range options {
		failed := shareText(&o.Failed)
		if o.Now {
			failed += "  <- now"
		}
		p.row(what, fmt.Sprintf("n=%d %s=%d", o.N, letter, o.Count), shareText(o.Missed), shareText(o.MissedAway),
			secondsText(o.Oldest), secondsText(o.P50), secondsText(o.P99), failed)
		what = ""
	}
}

// showLowerR says what one answer less would gain and cost.
func showLowerR(p *page, reads []whatif.Option) {
	i := slices.IndexFunc(reads, func(o whatif.Option) bool { return o.Now })
	if i < 1 || reads[i-1].Missed == nil || reads[i].P99 <= reads[i-1].P99 {
		return
	}
	lower := reads[i-1]
	often := "fewer than 1 of " + humanize.Comma(int64(1/lower.Missed.High))
	switch {
	case lower.Missed.Ratio >= leastShare:
		often = "1 of " + humanize.Comma(int64(math.Round(1/lower.Missed.Ratio)))
	case lower.Missed.High > 0.5:
		return // too few samples to say anything
	}
	p.linef("r=%d would save %s at p99, and miss a write in %s reads.", lower.Count, secondsText(reads[i].P99-lower.P99), often)
}

// leastShare is the smallest share that is shown as a number.
const leastShare = 1e-6

func shareText(s *whatif.Share) string {
	switch {
	case s == nil:
		return "-"
	case s.Ratio < leastShare:
		return "none (<" + twoDigits(100*s.High) + "%)"
	}
	return twoDigits(100*s.Ratio) + "% (" + twoDigits(100*s.Low) + "-" + twoDigits(100*s.High) + ")"
}

func secondsText(s float64) string {
	switch {
	case s == 0:
		return "-"
	case s < 1:
		return twoDigits(1000*s) + " ms"
	case s < 60:
		return twoDigits(s) + " s"
	}
	return (time.Duration(s) * time.Second).String()
}

// twoDigits rounds to two significant digits and at most four decimals, without an exponent.
func twoDigits(v float64) string {
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'g', 2, 64), 64) // it was a number
	return humanize.FtoaWithDigits(rounded, 4)
}
