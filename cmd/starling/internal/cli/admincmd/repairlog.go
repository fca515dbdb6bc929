package admincmd

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/node/api/schema"
)

// RepairLogCmd implements starling repair-log.
type RepairLogCmd struct {
	diagnosticFlags

	Kind  string `xor:"which" placeholder:"KIND" help:"Show only one mechanism: hints, read-repair or anti-entropy."`
	Idle  bool   `xor:"which" help:"Show each node's latest exchange with each peer that found no difference."`
	Limit int    `default:"20" placeholder:"COUNT" help:"Show at most this many entries, up to 1000."`
}

// Help returns the long description that --help prints for the command.
func (*RepairLogCmd) Help() string {
	return `Lists the recent hint deliveries, read repairs and anti-entropy (Merkle tree) exchanges of all
nodes, newest first. NODE is the node that ran the repair. It keeps the last 64 of each kind in
memory, until it restarts. Consecutive batches between the same nodes share one line.

Examples:
  starling repair-log
  starling repair-log --kind anti-entropy --node n3
  starling repair-log --idle`
}

// Run prints the repair log.
func (c *RepairLogCmd) Run(ctx context.Context, env *base.Env) error {
	target := fmt.Sprint("/repair-log?limit=", c.Limit)
	if c.Kind != "" {
		target += "&kind=" + url.QueryEscape(c.Kind)
	}
	var got schema.RepairLog
	if err := c.fetchReport(ctx, target, &got); err != nil {
		return err
	}
	entries, none := got.Entries, "No recent repairs. --idle lists the exchanges that found no difference."
	if c.Idle {
		entries, none = got.Idle, "No exchange has found the replicas equal yet."
	}
	return c.Print(env.Stdout, got, func(p *base.Page) {
		if len(entries) == 0 {
			p.Linef("%s", none)
		} else {
			p.AddRow("TIME (UTC)", "NODE", "KIND", "TOOK", "DETAILS")
		}
		for _, e := range entries {
			p.AddRow(e.At.UTC().Format(time.DateTime), e.Node, e.Kind, formatLatency(float64(e.Microseconds)/1e6), describeRepair(e))
		}
		printSilentNodes(p, "Repairs by", got.Silent)
	})
}

// describeRepair says in one line what a repair did.
func describeRepair(e repairlog.Entry) (line string) {
	switch e.Kind {
	case repairlog.Hints:
		line = fmt.Sprintf("delivered %s to %s", formatAmount(e.Sent, "key"), e.Peer)
	case repairlog.ReadRepair:
		key := base.Printable(e.Bucket) + "/" + base.Printable(string(e.Key))
		line = fmt.Sprintf("updated %s on %s from %s", key, e.Peer, strings.Join(e.Sources, ", "))
	default:
		line = fmt.Sprintf("compared %s with %s", formatAmount(e.Hashes, "hash"), e.Peer)
		if e.Sent > 0 {
			line += ", sent " + formatAmount(e.Sent, "key")
		}
		if e.Received > 0 {
			line += ", received " + formatAmount(e.Received, "key")
		}
	}
	if e.Reason != "" {
		line += " (" + e.Reason + ")"
	}
	return line
}

func formatAmount(n uint64, noun string) string {
	return humanize.Comma(int64(n)) + " " + english.PluralWord(int(n), noun, "")
}
