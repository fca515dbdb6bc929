package labcmd

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"syscall"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/chaos"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/rig"
)

// ChaosCmd implements starling chaos.
type ChaosCmd struct {
	base.OutputFlags
	chaos.Options `embed:""`

	// The --cluster flag deliberately ignores STARLING_ENDPOINT, because that variable may name a production
	// cluster.
	Cluster []base.NodeURL `group:"staging" excludes:"nodes,port-base,set,filesystem,disk-mb,source" placeholder:"URL" help:"Use these nodes of a running cluster instead of starting one."` //nolint:lll // a tag cannot be wrapped

	Script     string       `group:"staging" type:"existingfile" placeholder:"FILE" help:"Fault script: FILE inject|heal KIND NODE."`
	Admin      base.NodeURL `group:"staging" placeholder:"URL" help:"Compare replicas through this admin port."`
	Homes      bool         `group:"staging" help:"Also create a linearizable bucket (home=true)."`
	CA         string       `group:"staging" name:"ca" type:"path" placeholder:"FILE" help:"Use HTTPS, and trust this CA certificate."`
	TokenFile  string       `group:"staging" type:"path" placeholder:"FILE" help:"Send the access token in this file."`
	SecretFile string       `group:"staging" type:"path" placeholder:"FILE" help:"Act as admin over HTTPS, using the cluster secret."`

	AllowTokenOverHTTP bool `group:"staging" name:"allow-token-over-http" help:"Send the token to the nodes even without HTTPS."`
}

// Help returns the long description that --help prints for the command.
func (*ChaosCmd) Help() string {
	return `Starts a cluster and injects one fault after another under load. It checks that no
acknowledged write is lost, that Redis commands are linearizable, and that restored backups
are consistent. The exit code is 1 if a guarantee was violated.

Faults that any user can inject:

  kill, kill-all, pause, restart-empty, restart-old, layout, descriptors

Faults that need root (they run in namespaces, so the machine's network and mounts are safe):

  cut, one-way, bridge, flap, delay, loss, duplicate, corrupt,
  slow-disk, frozen-disk, full-disk, failing-disk, power-cut, memory, processor

Faults that need --source:

  clock

Examples:
  starling chaos --duration 5m
  starling chaos --faults power-cut --filesystem xfs --count 20
  starling chaos --faults layout+kill,layout+cut --seed 7
  starling chaos --cluster 192.0.2.1:8701,192.0.2.2:8701 --faults kill --script ./faults.sh`
}

// AfterApply checks the flags for a staging cluster, and sets up TLS and the access token for it.
func (c *ChaosCmd) AfterApply(ctx context.Context, k *kong.Context, env *base.Env, readNode base.ReadNodeFunc) error {
	switch {
	case len(c.Cluster) == 0 && (c.Homes || c.AllowTokenOverHTTP || c.Script+string(c.Admin)+c.CA+c.TokenFile+c.SecretFile != ""):
		return base.Usagef("--script, --admin, --homes, --ca, --token-file, --allow-token-over-http and --secret-file " +
			"are for a running cluster: name it with --cluster")
	case len(c.Cluster) == 0:
		return nil
	case (c.Script == "") != (len(c.Faults) == 0):
		return base.Usagef("faults on a running cluster need both --script, which injects them, and --faults, which names those allowed")
	case c.Script == "" && c.Count > 0:
		return base.Usagef("--count counts faults, which need --script: use --duration")
	}
	flags := base.ClusterFlags{
		Endpoint: c.Cluster, CA: c.CA, TokenFile: c.TokenFile, SecretFile: c.SecretFile, AllowTokenOverHTTP: c.AllowTokenOverHTTP,
	}
	return flags.AfterApply(ctx, k, env, readNode)
}

// Run runs the chaos harness. As root, it runs the harness in a child process that has its own namespaces.
func (c *ChaosCmd) Run(ctx context.Context, env *base.Env, k *kong.Context) (err error) {
	// A closed terminal or pipe interrupts the run, but must not kill it before it has undone its fault. SIGPIPE
	// does not prove that the pipe is closed, because a write to the socket of a killed node raises it too.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	ctx, release := signal.NotifyContext(ctx, syscall.SIGHUP)
	defer release()
	ctx, interrupt := context.WithCancel(ctx)
	defer interrupt()
	s := chaos.Setup{Args: k.Args, Progress: progressWriter{env.Stderr, interrupt}, Request: base.Open, Env: devEnvironment(os.Environ())}
	if len(c.Cluster) > 0 {
		s.Staging = c.stagingConfig(base.CallerFrom(ctx))
		return c.run(ctx, env, s)
	}
	s.Request = openWithoutProxy
	if s.Program, err = os.Executable(); err != nil {
		return err
	}
	dir, isolated := rig.Isolated()
	if isolated {
		// Keep SIGTERM from killing this child process before it has cleaned up: the kernel sends the signal
		// repeatedly if the parent is killed.
		signal.Notify(make(chan os.Signal, 1), syscall.SIGTERM)
	} else if dir, err = os.MkdirTemp("", "starling-chaos-"); err != nil {
		return err
	}
	defer os.RemoveAll(dir) //nolint:errcheck // both parent and child try, and the later one succeeds
	if s.Dir = dir; !isolated {
		if s.IsolationErr = rig.CheckIsolation(ctx); s.IsolationErr == nil {
			return runIsolated(ctx, env, s)
		}
	}
	return c.run(ctx, env, s)
}

// progressWriter interrupts the run when the reader of its output has exited.
type progressWriter struct {
	out       io.Writer
	interrupt func()
}

func (w progressWriter) Write(line []byte) (int, error) {
	n, err := w.out.Write(line)
	if errors.Is(err, syscall.EPIPE) {
		w.interrupt()
	}
	return n, err
}

func runIsolated(ctx context.Context, env *base.Env, s chaos.Setup) error {
	child := exec.CommandContext(ctx, s.Program, s.Args...) //nolint:gosec // runs this program again
	child.Stdout, child.Stderr = env.Stdout, env.Stderr
	err := rig.RunIsolated(child, s.Dir)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.Exited() {
		panic(base.EarlyExit(exit.ExitCode())) // the child has printed the error
	}
	return err
}

func (c *ChaosCmd) run(ctx context.Context, env *base.Env, s chaos.Setup) error {
	report, err := chaos.Run(ctx, c.Options, s)
	if report == nil {
		return err
	}
	if report.Broken() {
		err = errors.Join(err, errors.New("a guarantee was violated: the report and the logs are in "+report.Dir))
	}
	return errors.Join(err, c.Print(env.Stdout, report, func(p *base.Page) { p.Text.WriteString(report.String()) }))
}

func (c *ChaosCmd) stagingConfig(caller base.Caller) *chaos.Staging {
	transport, _ := caller.HTTPClient.Transport.(*http.Transport) // every Caller's client has this type of transport
	s := &chaos.Staging{
		Endpoints: base.ClusterFlags{Endpoint: c.Cluster}.EndpointURLs(), Transport: transport, Token: caller.Token,
		Admin: string(c.Admin), Script: c.Script, Homes: c.Homes, AllowTokenOverHTTP: c.AllowTokenOverHTTP,
	}
	if caller.Scheme == base.SchemeHTTPS && c.Admin != "" {
		s.Admin = string(base.ToHTTPS(c.Admin))
	}
	return s
}

// directClient reuses its connections. It uses no proxy, because a proxy could not reach the nodes that the
// chaos run starts.
var directClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 16}}

func openWithoutProxy(ctx context.Context, method, target string) (io.ReadCloser, error) {
	caller := base.NewCaller("")
	caller.HTTPClient = directClient
	return base.Open(base.WithCaller(ctx, caller), method, target)
}
