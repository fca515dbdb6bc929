package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	// changePoll is how often a change is asked about.
	changePoll = 250 * time.Millisecond
	// maxChangeSilence is how long no node may answer before that counts as the end.
	maxChangeSilence = time.Minute
)

// remainingMemberURLs returns where the nodes take clients that are there after a change, the one
// that was asked first.
func remainingMemberURLs(ctx context.Context, c schema.Cluster, p rebalance.Plan) []string {
	var urls []string
	for _, n := range c.Nodes {
		leaves := p.Kind != rebalance.OrderSet && p.Names(n.Name)
		switch {
		case !n.Member || n.ClientAddr == "" || leaves:
		case n.Name == c.Node:
			urls = slices.Insert(urls, 0, URLFor(ctx, n.ClientAddr))
		default:
			urls = append(urls, URLFor(ctx, n.ClientAddr))
		}
	}
	return urls
}

// awaitChange returns once a layout is the only one in force. It tells for whom the
// change waits whenever that is somebody else.
func awaitChange(ctx context.Context, env *Env, urls []string, layout uint64) error {
	var reported string
	received := time.Now()
	for {
		cluster, err := fetchClusterFromAny(ctx, urls)
		switch {
		case err == nil:
			received = time.Now()
		case time.Since(received) > maxChangeSilence:
			return err
		}
		if err == nil && cluster.Layout != nil {
			s := summarizeCluster(cluster)
			switch {
			case s.Change == nil && cluster.Layout.Version == layout:
				Printf(env.Stderr, "layout %d in force: the change is complete\n", layout)
				return nil
			case s.Change == nil || s.Change.Layout != layout:
				return fmt.Errorf("layout %d was given up for another one: see starling cluster", layout)
			}
			if now := formatWaits(s.Change); now != reported {
				reported = now
				_ = PrintPage(env.Stderr, func(p *Page) { printWaits(p, s) }) // as sayf
			}
		}
		if deadline.Sleep(ctx, changePoll) != nil {
			return fmt.Errorf("nobody waits any more, and the change to layout %d goes on: see starling cluster", layout)
		}
	}
}

// fetchClusterFromAny returns what the first node that answers knows of the cluster.
func fetchClusterFromAny(ctx context.Context, urls []string) (c schema.Cluster, err error) {
	err = errors.New("no node stays that could be asked: see starling cluster")
	for _, url := range urls {
		if err = GetJSON(ctx, url+"/cluster", &c); err == nil {
			return c, nil
		}
	}
	return schema.Cluster{}, err
}

// formatWaits names those for whom a change waits, and why.
func formatWaits(c *schema.Change) string {
	all := make([]string, len(c.Waits))
	for i, w := range c.Waits {
		all[i] = w.Node + " " + w.Why
	}
	slices.Sort(all)
	return strings.Join(all, ", ")
}
