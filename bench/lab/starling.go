package lab

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/devcluster"
)

// StarlingFlags holds the flags that say how Starling runs in a comparison with other stores.
type StarlingFlags struct {
	Nodes int  `default:"3" placeholder:"N" help:"Number of Starling's nodes. The other stores always have three."`
	TLS   bool `help:"Turn on Starling's authentication, and connect with TLS and a token. The other stores use neither."`
}

// comparedNodes is the number of replicas in every store, and the number of nodes in all but Starling.
const comparedNodes = 3

// The values of --put.
const (
	putDefault   = "default"
	putOverwrite = "overwrite"
	putContext   = "context"
)

// Validate checks the flags after they are parsed.
func (f *StarlingFlags) Validate() error {
	if f.Nodes < comparedNodes || f.Nodes > devcluster.MaxNodes {
		return fmt.Errorf("--nodes must be between %d and %d", comparedNodes, devcluster.MaxNodes)
	}
	return nil
}

func (f *StarlingFlags) isDefault() bool { return f.Nodes == comparedNodes && !f.TLS }

func (f *StarlingFlags) describeCluster() string {
	text := fmt.Sprintf("%d nodes, n=3, w=2, r=2", f.Nodes)
	if f.TLS {
		text += ", clients use TLS and a token"
	}
	return text
}

// newSystem returns Starling with the default settings of its nodes and its Go client. The argument put is a value of --put.
func (f *StarlingFlags) newSystem(p *Program, portBase int, dir, put string) bench.System {
	s := bench.System{
		Name: bench.Starling, Version: buildRevision(), Tokens: put == putContext, Variants: listSyncVariants(bench.Starling),
		Setting: f.describeCluster() + "; --put " + put,
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			i, err := f.startCluster(ctx, p, portBase, filepath.Join(dir, bench.Starling, store))
			if err != nil {
				return nil, err
			}
			i.write.Overwrite = put == putOverwrite
			return i, nil
		},
	}
	if !f.isDefault() || put != putDefault {
		s.Note = "Only Starling: " + s.Setting + "."
	}
	return s
}

// starlingInstance is a running cluster, and a Go client that is given all its nodes. It implements [bench.Instance].
type starlingInstance struct {
	instance

	client  *client.Client
	write   client.Write // options of the measured writes, apart from their durability
	secrets secret.Set   // set only with --tls, like token
	token   string
}

// startCluster starts the nodes on the data in dir.
func (f *StarlingFlags) startCluster(ctx context.Context, p *Program, portBase int, dir string) (*starlingInstance, error) {
	plan, settings := devcluster.Plan{Nodes: f.Nodes, PortBase: portBase}, new(Setup).nodeSettings()
	if f.TLS {
		settings["access"] = "closed"
	}
	nodes, err := p.Start(ctx, plan, dir, p.Serve(plan, settings))
	if err != nil {
		return nil, err
	}
	i := &starlingInstance{Cluster: nodes}
	if f.TLS {
		if i.secrets, i.roots, err = readTrust(dir); err == nil {
			i.token, err = admin{i.secrets.Admins().Token()}.createToken(ctx, nodes)
		}
	}
	if err == nil {
		i.client, err = client.New(i.Endpoints(), client.Config{Roots: i.roots, Token: i.token})
	}
	if err != nil {
		return nil, errors.Join(err, nodes.Stop())
	}
	return i, nil
}

// Dial returns connections that share the client. Writes that fill the store are unsynced overwrites.
func (i *starlingInstance) Dial(v bench.Variant, preload bool) bench.Dial {
	write := i.write
	write.Overwrite = write.Overwrite || preload
	if preload || !v.Sync {
		write.Durability = client.Async
	}
	return dialClient(i.client, write)
}

func (i *starlingInstance) Stop() error {
	i.client.Close()
	return i.Cluster.Stop()
}

// dialClient returns a function whose connections share a Go client, and write with the given options.
func dialClient(shared *client.Client, write client.Write) bench.Dial {
	return func(ctx context.Context, _ int) (bench.Conn, error) {
		// As with the other stores, a request in flight ends with its own timeout.
		return clientConn{context.WithoutCancel(ctx), shared, write}, nil
	}
}

// clientConn sends requests through a Go client. It implements [bench.Conn].
type clientConn struct {
	ctx    context.Context
	client *client.Client
	write  client.Write
}

func (c clientConn) Get(key []byte) (bench.Reply, error) {
	ctx, cancel := context.WithTimeout(c.ctx, Timeout)
	defer cancel()
	o, err := c.client.Get(ctx, client.Key{Bucket: Bucket, Name: string(key)}, client.Read{})
	if client.IsNotFound(err) {
		return bench.Reply{}, nil
	}
	return bench.Reply{Found: true, Siblings: len(o.Siblings), Token: []byte(o.Context)}, toStatusError(err)
}

func (c clientConn) Put(key, value, token []byte) (bench.Reply, error) {
	ctx, cancel := context.WithTimeout(c.ctx, Timeout)
	defer cancel()
	write := c.write
	if len(token) > 0 {
		write.Context, write.Overwrite = string(token), false
	}
	w, err := c.client.Put(ctx, client.Key{Bucket: Bucket, Name: string(key)}, client.Value{Data: value}, write)
	return bench.Reply{Found: true, Siblings: w.Siblings, Token: []byte(w.Context)}, toStatusError(err)
}

func (clientConn) Close() error { return nil }

// toStatusError converts an error response, so that it is counted under its code. It returns other errors unchanged.
func toStatusError(err error) error {
	if code := client.CodeOf(err); code != "" {
		return &bench.StatusError{Status: string(code)}
	}
	return err
}
