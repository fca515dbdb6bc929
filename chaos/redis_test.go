//go:build e2e

package chaos

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// startRedisTester starts a single-node cluster, and returns a tester whose Redis workload has not been
// started.
func startRedisTester(t *testing.T) *tester {
	t.Helper()
	get := func(ctx context.Context, method, url string) (io.ReadCloser, error) {
		request, _ := http.NewRequestWithContext(ctx, method, url, nil)
		request.Close = true
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return nil, err
		}
		return response.Body, nil
	}
	run := &tester{
		Options: &Options{
			Nodes: 1, Rate: 1, RedisRate: 1, Seed: 1, Report: t.TempDir(), PortBase: clustertest.FreePortBase(t, 1+spareNodes+1),
			Set: map[string]string{"partitions": "16"},
		},
		Setup: Setup{Progress: t.Output(), Request: get, Program: clustertest.Binary, Dir: t.TempDir(), IsolationErr: errors.New("a test")},
	}
	t.Cleanup(func() { _ = run.close(context.WithoutCancel(t.Context())) })
	if err := run.open(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	return run
}

// sendCommands sends count commands for each kind of object. It sends them one at a time, so the seed
// determines the whole history.
func sendCommands(t *testing.T, l *redisWorkload, h *host, count int) {
	t.Helper()
	for i := range count * len(redisKinds) {
		l.sendRandom(t.Context(), h, i%len(redisKinds))
	}
}

// startFlawedProxy starts a proxy that tampers with Redis commands on their way to h, and returns the proxy
// as a host. The proxy calls flaw(exchange) to produce each reply. Calling exchange() forwards the command to
// the node and returns the real reply. SELECT and XGROUP are forwarded unchanged.
func startFlawedProxy(t *testing.T, h *host, flaw func(exchange func() []byte) []byte) *host {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	serve := func(client net.Conn) {
		defer client.Close()
		node, err := net.Dial("tcp", h.redis)
		if err != nil {
			return
		}
		defer node.Close()
		for _, isSelect := range []bool{true, false} {
			request := readMessage(client)
			exchange := func() []byte {
				_, _ = node.Write(request)
				return readMessage(node)
			}
			switch {
			case len(request) == 0:
			case isSelect || strings.Contains(string(request), "XGROUP"):
				_, _ = client.Write(exchange())
			default:
				_, _ = client.Write(flaw(exchange))
			}
		}
	}
	var serving sync.WaitGroup
	serving.Go(func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			serving.Go(func() { serve(client) })
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		serving.Wait()
	})
	return &host{redis: listener.Addr().String()}
}

// readMessage returns the raw bytes of one RESP command or reply. It parses both as replies, because a
// command is encoded like an array reply.
func readMessage(conn net.Conn) []byte {
	var message strings.Builder
	_, _ = linear.NewConn(struct {
		io.Reader
		io.Writer
	}{io.TeeReader(conn, &message), io.Discard}).Call()
	return []byte(message.String())
}

func TestRedisCheckersFindFlaws(t *testing.T) {
	run := startRedisTester(t)
	for _, c := range []struct {
		name   string
		broken bool
		flaw   func(exchange func() []byte) []byte
	}{
		{"no flaw", false, func(exchange func() []byte) []byte { return exchange() }},
		{"the reply is lost", false, func(exchange func() []byte) []byte { exchange(); return nil }},
		{"the command is lost", false, func(func() []byte) []byte { return []byte("-TIMEOUT\r\n") }},
		{"the command runs twice", true, func(exchange func() []byte) []byte { exchange(); return exchange() }},
		{"the command runs twice and times out", true, func(exchange func() []byte) []byte { exchange(); exchange(); return nil }},
		{"a refused command runs", true, func(exchange func() []byte) []byte { exchange(); return []byte("-NOREPLICAS\r\n") }},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := run.redisLoad
			proxy := startFlawedProxy(t, run.hosts[0], c.flaw)
			// Use many short histories, because in a single long one a later write could hide the
			// injected flaw.
			for range 16 {
				sendCommands(t, l, run.hosts[0], 1)
				sendCommands(t, l, proxy, 3)
				for kind := range redisKinds {
					l.active[kind] = l.addObject(kind)
				}
			}
			for kind, v := range l.checkRemaining(t.Context())[:len(redisKinds)] {
				if v.Violations > 0 != c.broken || v.Checked == 0 {
					t.Errorf("%+v", v)
				}
				l.verdicts[kind].Violations, l.verdicts[kind].Checked, l.active[kind] = 0, 0, l.addObject(kind)
			}
		})
	}
	saved, _ := os.ReadFile(filepath.Join(run.Report, "history-1.txt"))
	if !strings.Contains(string(saved), "<== no order") || len(run.redisLoad.objects) > len(redisKinds) {
		t.Errorf("%d objects are left, and the first saved history is %q", len(run.redisLoad.objects), saved)
	}
}

// TestBackupCheckerFindsStaleBackup replaces starling backup create with a command that reports success but
// writes nothing. The checker must notice that the restored backup is stale.
func TestBackupCheckerFindsStaleBackup(t *testing.T) {
	run := startRedisTester(t)
	l := run.redisLoad
	sendCommands(t, l, run.hosts[0], 20)
	l.checkBackup(t.Context())
	for _, o := range l.active {
		conn, err := run.connectRedis(t.Context(), run.hosts[0], o.database)
		if err != nil {
			t.Fatal(err)
		}
		l.executeCommand(conn, o, run.hosts[0], l.beginCommand(o, run.hosts[0], o.SmallChange(l.rng, l.nextID())))
		conn.close()
	}
	run.Program = filepath.Join(t.TempDir(), "starling")
	script := "#!/bin/sh\n[ \"$2\" = create ] || exec '" + clustertest.Binary + "' \"$@\"\n"
	if err := os.WriteFile(run.Program, []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	l.checkBackup(t.Context())
	verdicts := l.checkRemaining(t.Context())
	if v := verdicts[len(redisKinds)]; v.Checked != 2*len(redisKinds) || v.Violations != len(redisKinds) {
		t.Errorf("the first backup must pass and the second must fail for each kind: %+v", verdicts)
	}
}
