package main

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

// reach is how a command finds the cluster.
type reach struct {
	Endpoint []nodeURL `env:"STARLING_ENDPOINT" placeholder:"URL" help:"A node, as host:port, or several. Default: those here."`
	CA       string    `name:"ca" type:"path" env:"STARLING_CA" placeholder:"FILE" help:"Speak HTTPS, and trust what starling ca prints."`

	TokenFile  string `type:"path" placeholder:"FILE" help:"Show the access token in this file; or set STARLING_TOKEN."`
	SecretFile string `type:"path" placeholder:"FILE" help:"Be admin by the secret of the cluster, over HTTPS; or set STARLING_SECRET_FILE."`

	Attempts int `placeholder:"COUNT" help:"Attempts of one request, over all nodes; 8 by default, for import 12."`
}

const localNodes = 9

// named are the nodes that the user named.
func (r reach) named() []string {
	urls := make([]string, len(r.Endpoint))
	for i, n := range r.Endpoint {
		urls[i] = string(n)
	}
	return urls
}

// seeds are where to ask for the cluster.
func (r reach) seeds(ctx context.Context) []string {
	if len(r.Endpoint) > 0 {
		return r.named()
	}
	local := make([]string, localNodes)
	for i, n := range (devcluster.Plan{Nodes: localNodes, PortBase: devcluster.DefaultPortBase}).Layout() {
		local[i] = urlOf(ctx, n.Listen)
	}
	return local
}

// cluster returns what the first seed that answers knows of the cluster.
func (r reach) cluster(ctx context.Context) (schema.Cluster, error) {
	var failed error
	for _, seed := range r.seeds(ctx) {
		var c schema.Cluster
		err := look(ctx, seed+"/cluster", &c)
		if err == nil {
			return c, nil
		}
		if failed == nil || errors.Is(failed, syscall.ECONNREFUSED) { // which says least
			failed = err
		}
	}
	return schema.Cluster{}, r.unreached(failed)
}

// unreached adds to the error of a node that has told nothing of the cluster how to reach one.
func (r reach) unreached(err error) error {
	_, distrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch {
	case exitCode(err) != exitNoAnswer || distrusted: // there is a node, and the error says what it wants
		return err
	case len(r.Endpoint) > 0:
		err = fmt.Errorf("%w: start the node, or name another one by --endpoint or STARLING_ENDPOINT", err)
	case errors.Is(err, syscall.ECONNREFUSED):
		err = fmt.Errorf("no node listens at 127.0.0.1, ports %d to %d: name one by --endpoint or STARLING_ENDPOINT, as host:port; "+
			"starling dev starts a cluster to try out", devcluster.DefaultPortBase+1, devcluster.DefaultPortBase+localNodes)
	default:
		err = fmt.Errorf("%w: name another node by --endpoint or STARLING_ENDPOINT", err)
	}
	return &exitError{exitNoAnswer, err}
}

// endpoints are the nodes that take requests: those that were named, or those
// that the cluster on this machine consists of.
func (r reach) endpoints(ctx context.Context) ([]string, error) {
	if len(r.Endpoint) > 0 {
		return r.named(), nil
	}
	c, err := r.cluster(ctx)
	if err != nil {
		return nil, err
	}
	var all []string
	for _, n := range c.Nodes {
		if n.Alive && n.ClientAddr != "" {
			all = append(all, urlOf(ctx, n.ClientAddr))
		}
	}
	if len(all) == 0 {
		return nil, &exitError{exitNoAnswer, errors.New("the cluster has no live node yet: wait, or see starling status")}
	}
	return all, nil
}

// client returns a client of the cluster, which tells retried of attempts that
// others follow.
func (r reach) client(ctx context.Context, retried func(error)) (*client.Client, error) {
	endpoints, err := r.endpoints(ctx)
	if err != nil {
		return nil, err
	}
	who := callerOf(ctx)
	cl, err := client.New(endpoints, client.Config{Attempts: r.Attempts, OnRetry: retried, Roots: who.roots, Token: who.token})
	if err != nil {
		return nil, usage("%w", err)
	}
	return cl, nil
}

// primaries counts the partitions that list each node first.
func primaries(l *schema.Layout) map[string]int {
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

// named returns the node of that name. If a lost member and its replacement share the name, it
// prefers the node that sent the list, which is the only one with an admin address.
func named(nodes []schema.Node, name string) (schema.Node, bool) {
	i := slices.IndexFunc(nodes, func(n schema.Node) bool { return n.Name == name && n.AdminAddr != "" })
	if i < 0 {
		i = slices.IndexFunc(nodes, func(n schema.Node) bool { return n.Name == name })
	}
	if i < 0 {
		return schema.Node{}, false
	}
	return nodes[i], true
}
