package labcmd

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/starling-kv/starling/bench/skeleton"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

// baselineFlags are shared by the baseline servers, which show how fast this machine can serve requests
// without Starling.
type baselineFlags struct {
	Listen        string `default:"127.0.0.1:18701" help:"Address of the client port."`
	Admin         string `default:"127.0.0.1:18801" help:"Address of the admin port, which serves /readyz and /debug/pprof/."`
	ExitWithStdin bool   `help:"Exit when standard input is closed."`
}

type benchSkeletonCmd struct {
	baselineFlags

	Name   string   `default:"n1" help:"Name of this node."`
	Dir    string   `required:"true" type:"path" help:"Data directory."`
	Peer   string   `default:"127.0.0.1:18901" help:"Address of the peer port."`
	Others []string `required:"true" placeholder:"HOST:PORT" help:"Peer addresses of the other two nodes."`
}

// Run runs one node of a minimal three-node quorum store, a baseline for benchmarks, until ctx is done or the
// node fails.
func (c *benchSkeletonCmd) Run(ctx context.Context, env *base.Env) error {
	client, err := listenTCP(ctx, c.Listen)
	if err != nil {
		return err
	}
	peer, err := listenTCP(ctx, c.Peer)
	if err != nil {
		return errors.Join(err, client.Close())
	}
	n, err := skeleton.New(skeleton.Config{Client: client, Peer: peer, Others: c.Others, Dir: c.Dir})
	if err != nil {
		return errors.Join(fmt.Errorf("node %s: %w", c.Name, err), client.Close(), peer.Close())
	}
	return c.serve(ctx, env, n.Ready, n.Run)
}

type benchEchoCmd struct{ baselineFlags }

// Run runs the echo server until ctx is done.
func (c *benchEchoCmd) Run(ctx context.Context, env *base.Env) error {
	l, err := listenTCP(ctx, c.Listen)
	if err != nil {
		return err
	}
	return c.serve(ctx, env, func() bool { return true }, func(ctx context.Context) error {
		defer context.AfterFunc(ctx, func() { _ = l.Close() })()
		return skeleton.NewEcho().Serve(l)
	})
}

// serve runs a baseline server and its admin port until the server fails or ctx is done.
func (c *baselineFlags) serve(ctx context.Context, env *base.Env, ready func() bool, run func(context.Context) error) error {
	if c.ExitWithStdin {
		ctx = base.UntilEOF(ctx, env.Stdin)
	}
	l, err := listenTCP(ctx, c.Admin)
	if err != nil {
		return err
	}
	admin := &http.Server{Handler: newBaselineAdmin(ready), ReadHeaderTimeout: time.Second}
	go func() { _ = admin.Serve(l) }() // returns when admin.Close is called below
	return errors.Join(run(ctx), admin.Close())
}

func newBaselineAdmin(ready func() bool) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/readyz", func(w http.ResponseWriter, _ *http.Request) {
		if !ready() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	return mux
}

func listenTCP(ctx context.Context, address string) (net.Listener, error) {
	return new(net.ListenConfig).Listen(ctx, "tcp", address)
}

func random64() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:]) // crypto/rand.Read never fails
	return binary.LittleEndian.Uint64(b[:])
}
