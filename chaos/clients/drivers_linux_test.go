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
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

// client is a client library that is connected to a cluster, with the settings that docs/redis.md recommends.
type client interface {
	increment(ctx context.Context, key string) (int64, error)
	countKeys(ctx context.Context, pattern string) (int64, error)
}

var (
	failoverLibraries = []string{"redis-py", "ioredis", "go-redis"} // have drivers for both modes
	sentinelLibraries = []string{"node-redis", "lettuce", "jedis"}  // depend on Sentinel's events
)

//nolint:contextcheck // the helpers use the test's context
func startClient(ctx context.Context, t *testing.T, d *deployment, library string) client {
	t.Helper()
	switch library {
	case "go-redis":
		return startGoRedis(t, d)
	case "redis-py":
		return startScriptClient(ctx, t, d, "python", "failover.py")
	case "ioredis":
		return startScriptClient(ctx, t, d, "node", "failover.js")
	case "node-redis":
		return startScriptClient(ctx, t, d, "node", "noderedis.js")
	}
	return startScriptClient(ctx, t, d, installJava(t, "Failover", "-Dlibrary="+library)...)
}

// script is a library in another process. It replies to each line of input with a number or an error message.
type script struct {
	in  io.Writer
	out *bufio.Reader
}

var (
	errExited      = errors.New("the driver has exited")
	errWrongResult = errors.New("wrong result")
)

// startScript starts a process, which is killed together with its children when ctx ends.
func startScript(ctx context.Context, t *testing.T, command ...string) script {
	t.Helper()
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.Stderr = t.Output()
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test's context kills the process
	return script{in, bufio.NewReader(out)}
}

// startScriptClient starts a client that reads lines of the form "incr KEY" or "count PATTERN". Its arguments are the mode, the token,
// the CA file and the nodes' ports.
func startScriptClient(ctx context.Context, t *testing.T, d *deployment, command ...string) client {
	t.Helper()
	command = append(command, d.mode, d.token, d.caFile)
	for _, n := range d.nodes {
		seed := n.Redis
		if d.hasSentinelPorts {
			seed = n.SentinelAddress()
		}
		command = append(command, extractPort(seed))
	}
	return startScript(ctx, t, command...)
}

func (c script) increment(_ context.Context, key string) (int64, error) {
	return c.requestNumber("incr " + key)
}

func (c script) countKeys(_ context.Context, pattern string) (int64, error) {
	return c.requestNumber("count " + pattern)
}

// runRound makes a program attempt a round of its work, and check the results. The program replies with the round's number, with
// "wrong: " and a description, or with an error after which the same round may be attempted again.
//
// Round 0 is for a cluster without faults. It also checks what holds only there, for example that no job runs twice.
func (c script) runRound(round int) error {
	_, err := c.requestNumber(strconv.Itoa(round))
	return err
}

func (c script) exchangeLine(line string) (string, error) {
	if _, err := fmt.Fprintln(c.in, line); err != nil {
		return "", errExited
	}
	reply, err := c.out.ReadString('\n')
	if err != nil {
		return "", errExited
	}
	return strings.TrimSpace(reply), nil
}

func (c script) requestNumber(line string) (int64, error) {
	reply, err := c.exchangeLine(line)
	if err != nil {
		return 0, err
	}
	if n, err := strconv.ParseInt(reply, 10, 64); err == nil {
		return n, nil
	}
	if description, isWrong := strings.CutPrefix(reply, "wrong: "); isWrong {
		return 0, fmt.Errorf("%w: %s", errWrongResult, description)
	}
	return 0, errors.New(reply)
}

type goClient struct{ redis redis.UniversalClient }

func startGoRedis(t *testing.T, d *deployment) client {
	t.Helper()
	o := redis.UniversalOptions{
		Addrs: d.listAddresses(), MasterName: "mymaster", Password: d.token, SentinelPassword: d.token,
		DialTimeout: time.Second, DialerRetries: 1, ReadTimeout: 1500 * time.Millisecond, MaxRetries: -1, ConnMaxIdleTime: 3 * time.Second,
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
