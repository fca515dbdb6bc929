package cli

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/node/api/schema"
)

// ClusterFlags is how a command finds the cluster.
type ClusterFlags struct {
	Endpoint []NodeURL `env:"STARLING_ENDPOINT" placeholder:"URL" help:"A node, as host:port, or several. Default: those here."`
	CA       string    `name:"ca" type:"path" env:"STARLING_CA" placeholder:"FILE" help:"Speak HTTPS, and trust what starling ca prints."`

	TokenFile  string `type:"path" placeholder:"FILE" help:"Show the access token in this file; or set STARLING_TOKEN."`
	SecretFile string `type:"path" placeholder:"FILE" help:"Be admin by the secret of the cluster, over HTTPS; or set STARLING_SECRET_FILE."`

	Attempts int `placeholder:"COUNT" help:"Attempts of one request, over all nodes; 8 by default, for import 12."`
}

const localNodes = 9

// EndpointURLs are the nodes that the user named.
func (r ClusterFlags) EndpointURLs() []string {
	urls := make([]string, len(r.Endpoint))
	for i, n := range r.Endpoint {
		urls[i] = string(n)
	}
	return urls
}

// SeedURLs are where to ask for the cluster.
func (r ClusterFlags) SeedURLs(ctx context.Context) []string {
	if len(r.Endpoint) > 0 {
		return r.EndpointURLs()
	}
	local := make([]string, localNodes)
	for i, n := range (devcluster.Plan{Nodes: localNodes, PortBase: devcluster.DefaultPortBase}).Layout() {
		local[i] = URLFor(ctx, n.Listen)
	}
	return local
}

// FetchCluster returns what the first seed that answers knows of the cluster.
func (r ClusterFlags) FetchCluster(ctx context.Context) (schema.Cluster, error) {
	var failed error
	for _, seed := range r.SeedURLs(ctx) {
		var c schema.Cluster
		err := GetJSON(ctx, seed+"/cluster", &c)
		if err == nil {
			return c, nil
		}
		if failed == nil || errors.Is(failed, syscall.ECONNREFUSED) { // which says least
			failed = err
		}
	}
	return schema.Cluster{}, r.explainUnreachable(failed)
}

// explainUnreachable adds to the error of a node that has told nothing of the cluster how to reach one.
func (r ClusterFlags) explainUnreachable(err error) error {
	_, distrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch {
	case ExitCode(err) != ExitNoResponse || distrusted: // there is a node, and the error says what it wants
		return err
	case len(r.Endpoint) > 0:
		err = fmt.Errorf("%w: start the node, or name another one by --endpoint or STARLING_ENDPOINT", err)
	case errors.Is(err, syscall.ECONNREFUSED):
		err = fmt.Errorf("no node listens at 127.0.0.1, ports %d to %d: name one by --endpoint or STARLING_ENDPOINT, as host:port; "+
			"starling dev starts a cluster to try out", devcluster.DefaultPortBase+1, devcluster.DefaultPortBase+localNodes)
	default:
		err = fmt.Errorf("%w: name another node by --endpoint or STARLING_ENDPOINT", err)
	}
	return WithExitCode(ExitNoResponse, err)
}

// FindEndpoints are the nodes that take requests: those that were named, or those
// that the cluster on this machine consists of.
func (r ClusterFlags) FindEndpoints(ctx context.Context) ([]string, error) {
	if len(r.Endpoint) > 0 {
		return r.EndpointURLs(), nil
	}
	c, err := r.FetchCluster(ctx)
	if err != nil {
		return nil, err
	}
	var all []string
	for _, n := range c.Nodes {
		if n.Alive && n.ClientAddr != "" {
			all = append(all, URLFor(ctx, n.ClientAddr))
		}
	}
	if len(all) == 0 {
		return nil, WithExitCode(ExitNoResponse, errors.New("the cluster has no live node yet: wait, or see starling status"))
	}
	return all, nil
}

// NewClient returns a client of the cluster, which tells retried of attempts that
// others follow.
func (r ClusterFlags) NewClient(ctx context.Context, retried func(error)) (*client.Client, error) {
	endpoints, err := r.FindEndpoints(ctx)
	if err != nil {
		return nil, err
	}
	caller := CallerFrom(ctx)
	cl, err := client.New(endpoints, client.Config{Attempts: r.Attempts, OnRetry: retried, Roots: caller.RootCAs, Token: caller.Token})
	if err != nil {
		return nil, Usagef("%w", err)
	}
	return cl, nil
}

// countPrimaries counts the partitions that list each node first.
func countPrimaries(l *schema.Layout) map[string]int {
	n := map[string]int{}
	if l != nil {
		for _, owners := range l.Partitions {
			if len(owners) > 0 {
				n[owners[0]]++
			}
		}
	}
	return n
}

// FindNode returns the node of that name. If a lost member and its replacement share the name, it
// prefers the node that sent the list, which is the only one with an admin address.
func FindNode(nodes []schema.Node, name string) (schema.Node, bool) {
	i := slices.IndexFunc(nodes, func(n schema.Node) bool { return n.Name == name && n.AdminAddr != "" })
	if i < 0 {
		i = slices.IndexFunc(nodes, func(n schema.Node) bool { return n.Name == name })
	}
	if i < 0 {
		return schema.Node{}, false
	}
	return nodes[i], true
}
