package lab

import (
	"cmp"
	"context"
	"net/url"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/peers"
	"github.com/starling-kv/starling/bench/skeleton"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/devcluster"
)

// peerPorts is the offset from the port base at which the ports of other stores begin.
const peerPorts = 500

// allSystems returns every system of the comparison in the order of measurement, on ports above base. memory
// is a directory on an in-memory file system, or empty if there is none.
func (p *Program) systems(ctx context.Context, base int, dir, memory string) []bench.System {
	at := func(name string) peers.Place {
		return peers.Place{Dir: filepath.Join(dir, name), Port: base + peerPorts}
	}
	one, three := devcluster.Plan{Nodes: 1, PortBase: base}, devcluster.Plan{Nodes: 3, PortBase: base}
	echo := p.system(bench.Echo, dir, one, echoNode, "one process, HTTP, no storage: the limit of the HTTP library")
	echo.Variants = []bench.Variant{{Name: bench.Echo}}
	return []bench.System{
		echo,
		p.system(bench.Skeleton, dir, three, skeletonNode(three),
			"3 processes, HTTP, frames, badger with one write per replica and put and no read, w=2, r=2, last write wins"),
		p.system(bench.Starling, dir, three, p.Serve(three, new(Setup).settings()),
			"3 nodes, n=3, w=2, r=2, writes with tokens; everything as starling serve has it by default"),
		peers.Etcd(ctx, at("etcd"), false, ""),
		peers.Etcd(ctx, at("etcd-no-fsync"), true, memory),
		peers.Redis(ctx, at("redis"), "everysec"),
		peers.Redis(ctx, at("redis-always"), "always"),
		peers.NATS(ctx, at("nats"), false),
		peers.NATS(ctx, at("nats-always"), true),
	}
}

// exitWithParent is the flag that makes a server exit with the process that started it.
const leash = "--exit-with-stdin"

// skeletonNode returns the command lines for the nodes of the skeleton, the minimal reference store.
func skeletonNode(plan devcluster.Plan) Args {
	return func(h devcluster.Home, n devcluster.Node) []string {
		args := []string{
			"bench", bench.Skeleton, leash, "--name=" + n.Name, "--dir=" + h.Data(n.Name),
			"--listen=" + n.Listen, "--admin=" + n.Admin, "--peer=" + n.Peer,
		}
		for _, other := range plan.Layout() {
			if other.Name != n.Name {
				args = append(args, "--others="+other.Peer)
			}
		}
		return args
	}
}

// echoNode returns the command line of the echo server.
func echoNode(_ devcluster.Home, n devcluster.Node) []string {
	return []string{"bench", bench.Echo, leash, "--listen=" + n.Listen, "--admin=" + n.Admin}
}

// builtinSystem returns a system that this binary runs, with a sync and an async variant.
func (p *Program) system(name, dir string, plan devcluster.Plan, args Args, setting string) bench.System {
	return bench.System{
		Name: name, Version: revision(), Setting: setting, Tokens: name == bench.Starling,
		Variants: []bench.Variant{
			{Name: bench.VariantName(name, false)},
			{Name: bench.VariantName(name, true), Sync: true, WritesOnly: true},
		},
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			home := filepath.Join(dir, name, store)
			c, err := p.Start(ctx, plan, home, args)
			return instance{Cluster: c}, err
		},
	}
}

// instance is a running built-in system. It implements [bench.Instance].
type instance struct {
	*Cluster

	secretFile string // file with the cluster secret; set only if clients use HTTPS
}

// Dial selects the variant's durability with a query parameter. A preload never waits for the disk.
func (i instance) Dial(v bench.Variant, preload bool) bench.Dial {
	link := bench.HTTP{
		Endpoints: i.Endpoints(), Bucket: skeleton.Bucket, Timeout: Timeout,
		Query: url.Values{"n": {"3"}, "r": {"2"}, "w": {"2"}}, WriteQuery: url.Values{"sync": {strconv.FormatBool(v.Sync && !preload)}},
	}
	if preload {
		link.WriteQuery = Overwriting()
	}
	if i.secretFile == "" {
		return link.Dial
	}
	for n, endpoint := range link.Endpoints {
		link.Endpoints[n] = strings.Replace(endpoint, "http://", "https://", 1)
	}
	text, err := os.ReadFile(i.secretFile)
	var known secret.Set
	if err == nil {
		known, err = secret.Parse(string(text))
	}
	if err == nil {
		link.Roots, err = known.Roots()
	}
	return func(ctx context.Context, n int) (bench.Conn, error) {
		if err != nil {
			return nil, err
		}
		return link.Dial(ctx, n)
	}
}

// TLS is the command that measures the cost of TLS.
type TLS struct{ Compare }

// Help returns the command's detailed help.
func (*TLS) Help() string {
	return `It compares two clusters in turn: one in which clients and nodes speak TLS, named
starling, and one in which nobody does. STARLING/IT is what is left of the
throughput. Without --rows the load is mix.

Example:
  starling bench tls --rounds 3 --settle 5s --keys 100000`
}

// Measure runs the comparison.
func (c *TLS) Measure(ctx context.Context, p *Program) (Outcome, error) {
	if len(c.Rows) == 0 {
		c.Rows = []string{"mix"}
	}
	return c.compare(ctx, p, func(dir, _ string) []bench.System {
		three := devcluster.Plan{Nodes: 3, PortBase: c.PortBase}
		settings := new(Setup).settings()
		secured := p.system(bench.Starling, dir, three, p.Serve(three, settings), "3 nodes, n=3, w=2, r=2, TLS everywhere")
		start := secured.Start
		secured.Start = func(ctx context.Context, store string) (bench.Instance, error) {
			i, err := start(ctx, store)
			if own, ok := i.(instance); ok {
				own.secretFile = filepath.Join(dir, bench.Starling, store, "secret")
				return own, err
			}
			return i, err
		}
		unprotected := new(Setup).settings()
		unprotected["plain-peers"] = yes
		plain := p.system("without TLS", dir, three, p.Serve(three, unprotected), "the same, without")
		plain.Tokens = true
		return []bench.System{plain, secured}
	})
}

func thisMachine() bench.Machine { return bench.ThisMachine(revision()) }

// buildRevision returns the commit from which this binary was built, or else its module version.
func revision() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	revision, changed := "", ""
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			revision = s.Value[:min(12, len(s.Value))]
		case s.Key == "vcs.modified" && s.Value == yes:
			changed = " and changes"
		}
	}
	return cmp.Or(revision+changed, info.Main.Version)
}
