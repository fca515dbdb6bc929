//go:build clients

package clients

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

// client is a client library that is connected to a cluster, with the settings that docs/redis.md recommends.
type client interface {
	increment(ctx context.Context, key string) (int64, error)
	countKeys(ctx context.Context, pattern string) (int64, error)
}

// scriptClient is a library in another process. Its arguments are the mode, the token, the CA file and the nodes' ports. It
// reads lines of the form "incr KEY" or "count PATTERN", and answers each with a number or an error message.
type scriptClient struct {
	in  io.Writer
	out *bufio.Reader
}

func startScript(ctx context.Context, t *testing.T, d *deployment, interpreter string, args ...string) client {
	t.Helper()
	cmd := exec.CommandContext(ctx, interpreter, append(args, d.mode, d.token, d.caFile)...)
	for _, n := range d.nodes {
		seed := n.Redis
		if d.hasSentinelPorts {
			seed = n.SentinelAddress()
		}
		cmd.Args = append(cmd.Args, extractPort(seed))
	}
	cmd.Stderr = t.Output()
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test's context kills the process
	return scriptClient{in, bufio.NewReader(out)}
}

func (c scriptClient) increment(_ context.Context, key string) (int64, error) {
	return c.sendLine("incr " + key)
}

func (c scriptClient) countKeys(_ context.Context, pattern string) (int64, error) {
	return c.sendLine("count " + pattern)
}

func (c scriptClient) sendLine(line string) (int64, error) {
	if _, err := fmt.Fprintln(c.in, line); err != nil {
		return 0, err
	}
	reply, err := c.out.ReadString('\n')
	if err != nil {
		return 0, err
	}
	reply = strings.TrimSpace(reply)
	if n, err := strconv.ParseInt(reply, 10, 64); err == nil {
		return n, nil
	}
	return 0, errors.New(reply)
}

type goClient struct{ redis redis.UniversalClient }

func startGoRedis(t *testing.T, d *deployment) client {
	t.Helper()
	o := redis.UniversalOptions{
		MasterName: "mymaster", Password: d.token, SentinelPassword: d.token,
		DialTimeout: time.Second, DialerRetries: 1, ReadTimeout: 1500 * time.Millisecond, MaxRetries: -1, ConnMaxIdleTime: 3 * time.Second,
	}
	for _, n := range d.nodes {
		o.Addrs = append(o.Addrs, n.Redis)
	}
	if d.token != "" {
		o.TLSConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if pem, err := os.ReadFile(d.caFile); err != nil || !o.TLSConfig.RootCAs.AppendCertsFromPEM(pem) {
			t.Fatal("cannot read the CA certificate:", err)
		}
	}
	var c goClient
	if d.mode == "cluster" {
		options := o.Cluster()
		options.ClusterStateReloadInterval, options.MaxRedirects = time.Second, -1
		c.redis = redis.NewClusterClient(options)
	} else {
		c.redis = redis.NewFailoverClient(o.Failover())
	}
	t.Cleanup(func() { _ = c.redis.Close() })
	var filling sync.WaitGroup
	for range 10 { // fill the pool as a busy application does, because each idle connection to a frozen node costs a timeout
		filling.Go(func() { c.redis.BLPop(t.Context(), time.Second, "empty") })
	}
	filling.Wait()
	return c
}

func (c goClient) increment(ctx context.Context, key string) (int64, error) {
	return c.redis.Incr(ctx, key).Result()
}

func (c goClient) countKeys(ctx context.Context, pattern string) (_ int64, err error) {
	var count atomic.Int64
	scan := func(ctx context.Context, node *redis.Client) error {
		keys := node.Scan(ctx, 0, pattern, 0).Iterator()
		for range keys.Vals(ctx) {
			count.Add(1)
		}
		return keys.Err()
	}
	switch r := c.redis.(type) {
	case *redis.ClusterClient:
		err = r.ForEachMaster(ctx, scan)
	case *redis.Client:
		err = scan(ctx, r)
	}
	return count.Load(), err
}
