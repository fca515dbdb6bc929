package base

import (
	"cmp"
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
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// ClusterFlags are the flags that tell a command how to reach the cluster and authenticate.
//
//nolint:recvcheck // only parsing changes the flags, and commands pass them on by value
type ClusterFlags struct {
	Endpoint []NodeURL `group:"connection" env:"STARLING_ENDPOINT" placeholder:"URL" help:"Client addresses of nodes, as host:port."`

	CA string `group:"connection" name:"ca" type:"path" env:"STARLING_CA" placeholder:"FILE" help:"Use HTTPS, and trust this CA certificate."`

	TokenFile string `group:"connection" type:"path" placeholder:"FILE" help:"File with an access token. Or set STARLING_TOKEN to the token."`

	//nolint:lll // a tag cannot be wrapped
	AllowTokenOverHTTP bool `group:"connection" name:"allow-token-over-http" env:"STARLING_ALLOW_TOKEN_OVER_HTTP" help:"Send the token to the endpoints even without HTTPS."`

	//nolint:lll // a tag cannot be wrapped
	SecretFile string `group:"connection" type:"path" placeholder:"FILE" help:"Act as admin over HTTPS, using the cluster secret in this file. Or set STARLING_SECRET_FILE."`

	//nolint:lll // a tag cannot be wrapped
	NodeConfig string `group:"connection" name:"config" type:"path" env:"STARLING_NODE_CONFIG" placeholder:"FILE" help:"Take the endpoint and the secret from this node's configuration file, unless they are given."`

	Attempts int `group:"connection" placeholder:"COUNT" help:"Maximum attempts per request, across all nodes. Default: 8, or 12 for import."`
}

// LocalNode says how to reach a node from its own machine.
type LocalNode struct {
	Endpoint   NodeURL
	SecretFile string // empty if the configuration leads to none
}

// ReadNodeFunc reads the configuration file of a node on this machine.
type ReadNodeFunc func(path string) (LocalNode, error)

// applyNodeConfig takes from --config the endpoint and the credentials that no flag or variable gives.
//
// No file is read by default, and neither is the one in STARLING_CONFIG. Otherwise a command that is meant for a development cluster
// could reach the machine's production node, as an admin.
func (r *ClusterFlags) applyNodeConfig(env *Env, readNode ReadNodeFunc) error {
	if r.NodeConfig == "" {
		return nil
	}
	local, err := readNode(r.NodeConfig)
	if err != nil {
		return err
	}
	if len(r.Endpoint) == 0 {
		r.Endpoint = []NodeURL{local.Endpoint}
	}
	if cmp.Or(r.SecretFile, r.TokenFile, env.Getenv(TokenVariable), env.Getenv(secretFileVariable)) == "" {
		r.SecretFile = local.SecretFile
	}
	return nil
}

// localNodes is how many default ports on this machine are tried if the user gives no endpoint.
const localNodes = 9

// EndpointURLs returns the URLs that the user gave with --endpoint or STARLING_ENDPOINT.
func (r ClusterFlags) EndpointURLs() []string {
	urls := make([]string, len(r.Endpoint))
	for i, n := range r.Endpoint {
		urls[i] = string(n)
	}
	return urls
}

// SeedURLs returns the nodes to contact first: the user's endpoints, or else the default ports of a
// development cluster on this machine.
func (r ClusterFlags) SeedURLs(ctx context.Context) []string {
	if len(r.Endpoint) > 0 {
		return r.EndpointURLs()
	}
	local := make([]string, localNodes)
	for i, n := range (devcluster.Plan{Nodes: localNodes, PortBase: devcluster.DefaultPortBase}).AllNodes() {
		local[i] = URLFor(ctx, n.Listen)
	}
	return local
}

// FetchCluster returns the cluster state from the first seed node that responds.
func (r ClusterFlags) FetchCluster(ctx context.Context) (schema.Cluster, error) {
	var failed error
	for _, seed := range r.SeedURLs(ctx) {
		var c schema.Cluster
		err := GetJSON(ctx, seed+"/v1/cluster", &c)
		if err == nil {
			return c, nil
		}
		if failed == nil || errors.Is(failed, syscall.ECONNREFUSED) { // any other error is more informative than "connection refused"
			failed = err
		}
	}
	return schema.Cluster{}, r.explainUnreachable(failed)
}

// explainUnreachable adds advice on how to reach a cluster to the error of a seed node that did not respond.
func (r ClusterFlags) explainUnreachable(err error) error {
	_, distrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch {
	case ExitCode(err) != ExitNoResponse || distrusted: // a node responded, and its error already says what to do
		return err
	case len(r.Endpoint) > 0:
		err = fmt.Errorf("%w: start the node, or choose another one with --endpoint or STARLING_ENDPOINT", err)
	case errors.Is(err, syscall.ECONNREFUSED):
		err = fmt.Errorf("no node is listening on 127.0.0.1, ports %d to %d: give a node's host:port with --endpoint or STARLING_ENDPOINT, "+
			"give its configuration file with --config, or start a local cluster with starling dev",
			devcluster.DefaultPortBase+1, devcluster.DefaultPortBase+localNodes)
	default:
		err = fmt.Errorf("%w: choose another node with --endpoint or STARLING_ENDPOINT", err)
	}
	return WithExitCode(ExitNoResponse, err)
}

// FindEndpoints returns the nodes to send requests to: the user's endpoints, or else the live nodes of the
// cluster on this machine.
func (r ClusterFlags) FindEndpoints(ctx context.Context) ([]string, error) {
	if len(r.Endpoint) > 0 {
		return r.EndpointURLs(), nil
	}
	if access.IsDerived([]byte(CallerFrom(ctx).Token)) { // such a token may not list the nodes
		return r.SeedURLs(ctx)[:1], nil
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

// NewClient returns a client for the cluster. If the callback retried is not nil, it receives the error of
// each attempt that will be retried.
func (r ClusterFlags) NewClient(ctx context.Context, retried func(error)) (*client.Client, error) {
	endpoints, err := r.FindEndpoints(ctx)
	if err != nil {
		return nil, err
	}
	caller := CallerFrom(ctx)
	cl, err := client.New(endpoints, client.Config{
		Attempts: r.Attempts, OnRetry: retried, Roots: caller.RootCAs,
		Token: caller.Token, AllowTokenOverHTTP: r.AllowTokenOverHTTP && len(r.Endpoint) > 0,
	})
	if err != nil {
		return nil, Usagef("%w", err)
	}
	return cl, nil
}

// FindNode returns the node with the given name. A failed member and its replacement may share a name. If one
// of the two is the node that reported the list, FindNode returns that one. It is recognizable as the only
// entry with an admin address.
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

// WithClient calls fn with a new client for the cluster, and closes the client afterwards.
func (r ClusterFlags) WithClient(ctx context.Context, fn func(*client.Client) error) error {
	cl, err := r.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	defer UpdateCredentials(ctx, cl)()
	return fn(cl)
}

// AdminEndpoint says how to reach the admin port of one node.
type AdminEndpoint struct {
	Name string
	URL  string      // base URL of the admin routes, including /v1, and possibly proxied by another node
	Self schema.Node // the node's description of itself
	Err  error       // why the admin port is unreachable; nil if it is reachable
}

// maxConcurrentCalls is how many nodes a command calls at the same time.
const maxConcurrentCalls = 64

// CallEach runs call concurrently for the nodes, so that their round trips do not add up. It returns the results in the order
// of the nodes, and stores each error in the node's Err. It skips a node whose Err is already set.
func CallEach[T any](nodes []AdminEndpoint, call func(AdminEndpoint) (T, error)) []T {
	results := make([]T, len(nodes))
	runConcurrently(len(nodes), func(i int) {
		if nodes[i].Err == nil {
			results[i], nodes[i].Err = call(nodes[i])
		}
	})
	return results
}

// CallEachJSON uses [CallEach] to send the same request, without a body, to the nodes. It returns their decoded responses.
func CallEachJSON[T any](ctx context.Context, nodes []AdminEndpoint, method, path string) []T {
	return CallEach(nodes, func(o AdminEndpoint) (response T, err error) {
		err = CallJSON(ctx, method, o.URL+path, &response)
		return response, err
	})
}

// FirstError returns the error of the first node that has one, or nil.
func FirstError(nodes []AdminEndpoint) error {
	for _, o := range nodes {
		if o.Err != nil {
			return o.Err
		}
	}
	return nil
}

func runConcurrently(count int, call func(i int)) {
	var group errgroup.Group
	group.SetLimit(maxConcurrentCalls)
	for i := range count {
		group.Go(func() error {
			call(i)
			return nil
		})
	}
	_ = group.Wait() // the goroutines always return nil
}

// FindAdminEndpoints returns the admin endpoints of the nodes for which want is true, sorted by name. It
// reaches the nodes through one node that proxies admin requests, and contacts a node directly if that fails.
func FindAdminEndpoints(ctx context.Context, c schema.Cluster, want func(schema.Node) bool) []AdminEndpoint {
	nodes := slices.DeleteFunc(slices.Clone(c.Nodes), func(n schema.Node) bool { return !want(n) })
	slices.SortFunc(nodes, func(a, b schema.Node) int { return CompareNames(a.Name, b.Name) })
	// Keep one node per name: a failed member and the new node that replaces it have the same name.
	nodes = slices.CompactFunc(nodes, func(a, b schema.Node) bool { return a.Name == b.Name })
	first := FindAnyAdminEndpoint(ctx, c)
	out := make([]AdminEndpoint, len(nodes))
	runConcurrently(len(nodes), func(i int) { out[i] = first.resolveThrough(ctx, nodes[i]) })
	return out
}

// resolveThrough returns the admin endpoint of n, using o as a proxy if possible. It returns o itself if o is
// that node.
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

// PartialFailure gives an error the exit code ExitFailure. Use it when some nodes failed and others
// responded, because ExitNoResponse means that no node did. It returns nil for a nil error.
func PartialFailure(failed error) error {
	if failed == nil {
		return nil
	}
	return WithExitCode(ExitFailure, failed)
}

// CheckAnyReachable returns the first endpoint's error if none of the endpoints is reachable, and nil
// otherwise.
func CheckAnyReachable(all []AdminEndpoint) error {
	if len(all) == 0 || slices.ContainsFunc(all, func(o AdminEndpoint) bool { return o.Err == nil }) {
		return nil
	}
	return all[0].Err
}

// IsMember reports whether n is a member of the cluster. It is a filter for [FindAdminEndpoints].
func IsMember(n schema.Node) bool { return n.Member }

// ResolveAdminEndpoint asks node n for its admin address through its client port, and verifies that n itself
// responds there.
func ResolveAdminEndpoint(ctx context.Context, n schema.Node) AdminEndpoint {
	if n.ClientAddr == "" {
		return AdminEndpoint{Name: n.Name, Err: WithExitCode(
			ExitNoResponse, fmt.Errorf("%s has been down since the queried node started: start it", n.Name),
		)}
	}
	var own schema.Cluster
	if err := GetJSON(ctx, URLFor(ctx, n.ClientAddr)+"/v1/cluster", &own); err != nil {
		return AdminEndpoint{Name: n.Name, Err: err}
	}
	if own.Node != n.Name {
		return AdminEndpoint{Name: n.Name, Err: fmt.Errorf("%s is the address of %s, but %s responds there", n.ClientAddr, n.Name, own.Node)}
	}
	o := FindAnyAdminEndpoint(ctx, own)
	if o.Err == nil && o.Name != n.Name {
		return AdminEndpoint{Name: n.Name, Err: adminUnreachableError(own, fmt.Errorf("%s responds there", o.Name))}
	}
	return o
}

// FindAnyAdminEndpoint finds the admin port of some node in the cluster. It dials the admin address of
// own.Node, the node that reported the cluster state. That address is loopback by default, so a different
// node, which runs on this machine, may respond. Any node of the same cluster is accepted.
func FindAnyAdminEndpoint(ctx context.Context, own schema.Cluster) AdminEndpoint {
	self, _ := FindNode(own.Nodes, own.Node)
	if self.AdminAddr == "" {
		return AdminEndpoint{Name: own.Node, Err: fmt.Errorf("%s does not report its admin address", own.Node)}
	}
	o := AdminEndpoint{Name: own.Node, URL: URLFor(ctx, dialAddress(self.AdminAddr, self.ClientAddr)) + "/v1"}
	var there schema.Cluster
	err := GetJSON(ctx, o.URL+"/cluster", &there)
	if err == nil && there.ID == own.ID {
		o.Name = there.Node
		o.Self, _ = FindNode(there.Nodes, there.Node)
		return o
	}
	if err == nil {
		err = fmt.Errorf("%s of another cluster responds there", there.Node)
	}
	o.Err = adminUnreachableError(own, err)
	if _, refused := errors.AsType[*kv.Error](err); refused {
		o.Err = err
	}
	return o
}

// adminUnreachableError explains that this machine cannot reach the admin port of the node that reported the
// given cluster state, and what to do about it.
func adminUnreachableError(own schema.Cluster, why error) error {
	self, _ := FindNode(own.Nodes, own.Node)
	if _, misfit := errors.AsType[*tls.CertificateVerificationError](why); misfit {
		return fmt.Errorf("admin port of %s at %s: %w; or run this on a node's machine with --secret-file", own.Node, self.AdminAddr, why)
	}
	return fmt.Errorf("the admin port of %s at %s is unreachable from here: "+
		"run this on a node's machine, or start the node with a reachable --admin address: %w", own.Node, self.AdminAddr, why)
}

// dialAddress returns the address to dial for a node's listen address. If the node listens on all interfaces,
// the host comes from its client address.
func dialAddress(listen, client string) string {
	at, err := netip.ParseAddrPort(listen)
	host, _, bad := net.SplitHostPort(client)
	if err != nil || bad != nil || !at.Addr().IsUnspecified() {
		return listen
	}
	return net.JoinHostPort(host, strconv.Itoa(int(at.Port())))
}
