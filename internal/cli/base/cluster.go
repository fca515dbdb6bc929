package base

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/kv"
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

// WithClient calls fn with a client of the cluster.
func (r ClusterFlags) WithClient(ctx context.Context, fn func(*client.Client) error) error {
	cl, err := r.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	return fn(cl)
}

// AdminEndpoint is where a member takes operators.
type AdminEndpoint struct {
	Name string
	URL  string      // beneath which its paths are
	Self schema.Node // what it says of itself
	Err  error       // why it is not known
}

// maxConcurrentLookups is how many nodes are asked at the same time.
const maxConcurrentLookups = 8

// FindAdminEndpoints finds where the nodes for which want holds take operators, by name.
// The node that told of the cluster passes questions on to the others; a node that
// does not take them so is asked directly.
func FindAdminEndpoints(ctx context.Context, c schema.Cluster, want func(schema.Node) bool) []AdminEndpoint {
	nodes := slices.DeleteFunc(slices.Clone(c.Nodes), func(n schema.Node) bool { return !want(n) })
	slices.SortFunc(nodes, func(a, b schema.Node) int { return CompareNames(a.Name, b.Name) })
	// A member that is gone, and the new node of its directory, have one name.
	nodes = slices.CompactFunc(nodes, func(a, b schema.Node) bool { return a.Name == b.Name })
	first := FindAnyAdminEndpoint(ctx, c)
	out := make([]AdminEndpoint, len(nodes))
	var group errgroup.Group
	group.SetLimit(maxConcurrentLookups)
	for i, n := range nodes {
		group.Go(func() error {
			out[i] = first.resolveThrough(ctx, n)
			return nil
		})
	}
	_ = group.Wait() // each has an error of its own
	return out
}

// resolveThrough finds a node through o, which may be that node.
func (o AdminEndpoint) resolveThrough(ctx context.Context, n schema.Node) AdminEndpoint {
	if n.Name == o.Name {
		return o
	}
	if o.Err == nil {
		passed := AdminEndpoint{Name: n.Name, URL: o.URL + "/node/" + n.Name}
		var there schema.Cluster
		passed.Err = GetJSON(ctx, passed.URL+"/cluster", &there)
		passed.Self, _ = FindNode(there.Nodes, n.Name)
		switch {
		case passed.Err == nil && there.Node == n.Name:
			return passed
		case passed.Err != nil && !n.Alive:
			passed.Err = WithExitCode(ExitNoResponse, passed.Err)
			return passed
		}
	}
	return ResolveAdminEndpoint(ctx, n)
}

// PartialFailure is the failure of some nodes where others answered: it must not end with
// the exit code that says that none did.
func PartialFailure(failed error) error {
	if failed == nil {
		return nil
	}
	return WithExitCode(ExitFailure, failed)
}

// CheckAnyReachable returns why no node takes operators from here, nil if one does.
func CheckAnyReachable(all []AdminEndpoint) error {
	if len(all) == 0 || slices.ContainsFunc(all, func(o AdminEndpoint) bool { return o.Err == nil }) {
		return nil
	}
	return all[0].Err
}

func IsMember(n schema.Node) bool { return n.Member }

// ResolveAdminEndpoint asks a node where it takes operators.
func ResolveAdminEndpoint(ctx context.Context, n schema.Node) AdminEndpoint {
	if n.ClientAddr == "" {
		return AdminEndpoint{Name: n.Name, Err: WithExitCode(
			ExitNoResponse, fmt.Errorf("%s has not been seen since the node that was asked started: start it", n.Name),
		)}
	}
	var own schema.Cluster
	if err := GetJSON(ctx, URLFor(ctx, n.ClientAddr)+"/cluster", &own); err != nil {
		return AdminEndpoint{Name: n.Name, Err: err}
	}
	if own.Node != n.Name {
		return AdminEndpoint{Name: n.Name, Err: fmt.Errorf("at %s, the address of %s, there answers %s", n.ClientAddr, n.Name, own.Node)}
	}
	o := FindAnyAdminEndpoint(ctx, own)
	if o.Err == nil && o.Name != n.Name {
		return AdminEndpoint{Name: n.Name, Err: adminUnreachableError(own, fmt.Errorf("there answers %s", o.Name))}
	}
	return o
}

// FindAnyAdminEndpoint finds a node of the cluster that takes operators from here, by the
// address of the one that told own. That is a loopback address by default, and on
// the machine of another node that one answers there.
func FindAnyAdminEndpoint(ctx context.Context, own schema.Cluster) AdminEndpoint {
	self, _ := FindNode(own.Nodes, own.Node)
	if self.AdminAddr == "" {
		return AdminEndpoint{Name: own.Node, Err: fmt.Errorf("%s does not tell its address for operators", own.Node)}
	}
	o := AdminEndpoint{Name: own.Node, URL: URLFor(ctx, dialAddress(self.AdminAddr, self.ClientAddr))}
	var there schema.Cluster
	err := GetJSON(ctx, o.URL+"/cluster", &there)
	if err == nil && there.ID == own.ID {
		o.Name = there.Node
		o.Self, _ = FindNode(there.Nodes, there.Node)
		return o
	}
	if err == nil {
		err = fmt.Errorf("there answers %s of another cluster", there.Node)
	}
	o.Err = adminUnreachableError(own, err)
	if _, refused := errors.AsType[*kv.Error](err); refused {
		o.Err = err
	}
	return o
}

// adminUnreachableError says that the node which told own takes no operators from here.
func adminUnreachableError(own schema.Cluster, why error) error {
	self, _ := FindNode(own.Nodes, own.Node)
	if _, misfit := errors.AsType[*tls.CertificateVerificationError](why); misfit {
		return fmt.Errorf("%s takes operators at %s: %w; or, on the machine of a node, --secret-file gets through", own.Node, self.AdminAddr, why)
	}
	return fmt.Errorf("%s takes operators at %s, which is not reached from here: "+
		"run this on the machine of a node, or have it serve with --admin on an address of your network: %w", own.Node, self.AdminAddr, why)
}

// dialAddress returns an address on which a node listens as others write it: one
// that listens on all addresses is reached where its clients reach it.
func dialAddress(listen, client string) string {
	at, err := netip.ParseAddrPort(listen)
	host, _, bad := net.SplitHostPort(client)
	if err != nil || bad != nil || !at.Addr().IsUnspecified() {
		return listen
	}
	return net.JoinHostPort(host, strconv.Itoa(int(at.Port())))
}
