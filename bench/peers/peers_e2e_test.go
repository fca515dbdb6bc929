//go:build e2e

package peers

import (
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/bench"
)

// freePorts returns the first of ten consecutive unused ports.
func freePorts(t *testing.T) int {
	t.Helper()
	for first := 21000; first < 30000; first += 10 {
		if arePortsFree(first) {
			return first
		}
	}
	t.Fatal("no free ports")
	return 0
}

func arePortsFree(first int) bool {
	for port := first; port < first+10; port++ {
		l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
		if err != nil {
			return false
		}
		l.Close()
	}
	return true
}

// TestStores checks each installed third-party store, such as etcd or Redis. The store must start, accept a
// write, still have the write after a restart, and stop.
func TestStores(t *testing.T) {
	dir := t.TempDir()
	at := func(name string) Location { return Location{Dir: filepath.Join(dir, name), Port: freePorts(t)} }
	for _, system := range []func() bench.System{
		func() bench.System { return Etcd(t.Context(), at("etcd"), false, "") },
		func() bench.System { return Etcd(t.Context(), at("unsafe"), true, filepath.Join(dir, "memory")) },
		func() bench.System { return Redis(t.Context(), at("redis"), "everysec") },
		func() bench.System { return NATS(t.Context(), at("nats"), false) },
		func() bench.System { return NATS(t.Context(), at("always"), true) },
	} {
		s := system()
		t.Run(s.Name, func(t *testing.T) {
			if s.Missing != "" {
				t.Skip(s.Missing)
			}
			if testing.Short() {
				t.Skip("takes seconds")
			}
			for life := range 2 {
				checkReadWrite(t, s, life > 0)
			}
			checkPreload(t, s)
		})
	}
}

func TestRedisWriteNeedsAReplica(t *testing.T) {
	s := Redis(t.Context(), Location{Dir: t.TempDir(), Port: freePorts(t)}, "everysec")
	if s.Missing != "" {
		t.Skip(s.Missing)
	}
	instance, _ := startSystem(t, s, "store")
	running, _ := instance.(*cluster)
	defer running.Kill() // a server that is still writing its first append-only file ignores SIGTERM
	(&cluster{processes: running.processes[1:]}).Kill()
	conn, err := running.dial(t.Context(), 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Put([]byte("k"), []byte("v"), nil); err == nil || !strings.Contains(err.Error(), "no replica") {
		t.Errorf("a write without replicas: %v", err)
	}
}

// startSystem starts a system, and returns it with a function that stops it.
func startSystem(t *testing.T, s bench.System, store string) (instance bench.Instance, stop func()) {
	t.Helper()
	instance, err := s.Start(t.Context(), store)
	if err != nil {
		t.Fatal(err)
	}
	return instance, func() {
		t.Helper()
		if err := instance.Stop(); err != nil {
			t.Error(err)
		}
	}
}

// checkPreload writes more keys than fit into one etcd transaction, and reads them back.
func checkPreload(t *testing.T, s bench.System) {
	t.Helper()
	instance, stop := startSystem(t, s, "other")
	defer stop()
	p := bench.Preload{
		Keys: 250, Set: bench.DefaultSet, KeySize: 8, ValueSize: 10, Overwrites: 1, Connections: 1,
		Dial: instance.Dial(s.Variants[0], true),
	}
	if err := p.Run(t.Context()); err != nil {
		t.Fatal(err)
	}
	load, err := bench.ParseWorkload("reads")
	if err != nil {
		t.Fatal(err)
	}
	r, err := bench.Run(t.Context(), bench.Config{
		Workload: load, Keys: p.Keys, Set: p.Set, KeySize: p.KeySize, ValueSize: p.ValueSize, Connections: 3,
		Duration: 200 * time.Millisecond, Dial: instance.Dial(s.Variants[0], false),
	})
	if err != nil || r.Done == 0 || r.Missing+r.Failed() > 0 {
		t.Errorf("reads after a preload: %+v, %v", r, err)
	}
}

func checkReadWrite(t *testing.T, s bench.System, wantFound bool) {
	t.Helper()
	instance, stop := startSystem(t, s, "store")
	defer stop()
	if len(instance.PIDs()) != nodes {
		t.Errorf("processes %v", instance.PIDs())
	}
	for i := range nodes {
		c, err := instance.Dial(s.Variants[0], false)(t.Context(), i)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		key := fmt.Appendf(nil, "k%d", i)
		if a, err := c.Get(key); err != nil || a.Found != wantFound {
			t.Errorf("first read over connection %d: %+v, %v", i, a, err)
		}
		if _, err := c.Put(key, []byte("value"), nil); err != nil {
			t.Errorf("write over connection %d: %v", i, err)
		}
	}
}
