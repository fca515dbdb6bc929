// Package linkcmd implements starling link, which administers the replication of buckets between clusters.
package linkcmd

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/link/setup"
)

// LinkCmd implements starling link.
type LinkCmd struct {
	Add    addCmd    `cmd:"" help:"Join a bucket of another cluster, or update a link."`
	Status statusCmd `cmd:"" default:"withargs" help:"Show each link's lag and obstacles (the default)."`
	Resync resyncCmd `cmd:"" help:"Compare a bucket with its peers again."`
	Remove removeCmd `cmd:"" help:"Remove a link. Both clusters keep their data."`
}

type commonFlags struct {
	base.ClusterFlags
	base.OutputFlags
}

// callAnyNode calls send with the URL of each endpoint, until one responds.
func (f commonFlags) callAnyNode(ctx context.Context, send func(node string) error) (failure error) {
	for _, node := range f.SeedURLs(ctx) {
		err := send(node)
		if base.ExitCode(err) != base.ExitNoResponse {
			return base.StripErrorCode(err)
		}
		failure = cmp.Or(failure, err)
	}
	return failure
}

func (f commonFlags) callJSON(ctx context.Context, method, path string, into any) error {
	return f.callAnyNode(ctx, func(node string) error {
		return base.CallJSONWithin(ctx, setup.StepTimeout+base.RequestTimeout, method, node+path, into)
	})
}

type resyncCmd struct {
	commonFlags

	Bucket string `arg:"" help:"The linked bucket."`
}

// Help returns the long description that --help prints for the command.
func (*resyncCmd) Help() string {
	return `Offers every record again in both directions, and transfers those that are missing. It also resumes
a link that has paused because this cluster lost most replicas of a partition, which can bring
deleted values back in all clusters. It fails if a whole cluster was rolled back.

Example:
  starling link resync carts`
}

// Run starts the resync.
func (c *resyncCmd) Run(ctx context.Context, env *base.Env) error {
	var change setup.LinkChange
	if err := c.callJSON(ctx, http.MethodPost, "/v1/link-resync/"+url.PathEscape(c.Bucket), &change); err != nil {
		return err
	}
	return c.Print(env.Stdout, change, func(p *base.Page) {
		p.Linef("Comparing %s with %s. To see the progress: starling link status", c.Bucket, strings.Join(change.Peers, ", "))
		if len(change.Unreached) > 0 {
			p.Linef("These nodes take part when they return: %s", strings.Join(change.Unreached, ", "))
		}
	})
}

type removeCmd struct {
	commonFlags

	Bucket string `arg:"" help:"The linked bucket."`
	Peer   string `arg:"" optional:"" help:"The peer's name or the link's ID, if the bucket has several links."`
	Local  bool   `help:"Do not contact the peer. Implies --force."`
	Force  bool   `help:"Do not wait for unsent writes, which then stay in their own cluster."`
}

// Help returns the long description that --help prints for the command.
func (*removeCmd) Help() string {
	return `Waits up to 30 seconds for unsent writes in both directions, and then removes the link from both
clusters. Stop the writers first. A disconnected link needs --force, and stays in the peer.
This cannot be undone: a cluster can join again only with an empty bucket.

Examples:
  starling link remove carts east
  starling link remove carts east --local`
}

// Run removes the link.
func (c *removeCmd) Run(ctx context.Context, env *base.Env) error {
	var change setup.LinkChange
	query := url.Values{"peer": {c.Peer}, "local": {strconv.FormatBool(c.Local)}, "force": {strconv.FormatBool(c.Force)}}
	if err := c.callJSON(ctx, http.MethodPost, "/v1/link-remove/"+url.PathEscape(c.Bucket)+"?"+query.Encode(), &change); err != nil {
		return err
	}
	return c.Print(env.Stdout, change, func(p *base.Page) {
		where := "both clusters"
		if c.Local || change.PeerError != "" {
			where = "this cluster"
		}
		p.Linef("Removed the link of %s to %s in %s.", c.Bucket, strings.Join(change.Peers, ", "), where)
		if change.PeerError != "" {
			p.Linef("The peer has not confirmed it: %s", change.PeerError)
			p.Linef("If this cluster is a copy, leave the peer as it is. Otherwise run starling link remove --local there too, " +
				"because it keeps its unsent tombstones until then.")
		}
		if len(change.Unreached) > 0 {
			p.Linef("The bucket's restrictions last until these nodes return or are removed: %s", strings.Join(change.Unreached, ", "))
		}
	})
}
