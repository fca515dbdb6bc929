package api

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/vclock"
)

// encodeKey encodes a key in any of the ways that a client may choose: each byte either literally, where that
// is allowed, or percent-encoded in upper or lower case.
func encodeKey(name string, choose func(n int) int) string {
	digits := [2]string{"0123456789abcdef", "0123456789ABCDEF"}
	out := make([]byte, 0, 3*len(name))
	for i := range len(name) {
		c := name[i]
		format := choose(3)
		if format == 2 && c > ' ' && c != 0x7f && c != '%' && c != '?' && c != '#' {
			out = append(out, c)
		} else {
			out = append(out, '%', digits[format%2][c>>4], digits[format%2][c&15])
		}
	}
	return string(out)
}

// Every key is parsed back to the same bytes, however the client encodes it, and the query is split off
// correctly.
func TestEveryKeyRoundTrips(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		name := string(rapid.SliceOfN(rapid.Byte(), 1, 40).Draw(t, "name"))
		target := "/kv/b/" + encodeKey(name, func(n int) int { return rapid.IntRange(0, n-1).Draw(t, "format") }) + "?n=3"
		path, query, err := parse.Target([]byte(target))
		if err != nil || string(query) != "n=3" {
			t.Fatalf("%q: query %q, %v", target, query, err)
		}
		for _, path := range []string{strings.TrimPrefix(string(path), "/kv/"), "b/" + kv.EscapeName(name)} {
			if got, err := parse.Key([]byte(path)); err != nil || got != (kv.Key{Bucket: "b", Name: name}) {
				t.Fatalf("%q: got %q, %v, want %q", path, got, err, name)
			}
		}
	})
}

// hostileFragments are parts of keys that a careless server would normalize, decode twice or route elsewhere.
var hostileFragments = []string{
	"..", ".", "/", "//", "%2f", "%2F", "%252f", "%00", "\x00", "\xff", "\xc0\xaf", "\\", "?", "#", "&", ";", " ", "+", "%",
	"livez", "readyz", "cluster", "metrics", "replica", "kv", "a", "A", "ä", "http:", "\r\n", "\t", "%0d%0a", "Host: x", "~", "*",
}

// Each of a million hostile keys is parsed back to the same bytes, so no two of them collide.
func TestMillionHostileKeys(t *testing.T) {
	const seed = 20261122
	rnd := rand.New(rand.NewPCG(seed, 0))
	for range 1_000_000 {
		name := hostileKey(rnd)
		path := "b/" + encodeKey(name, rnd.IntN)
		got, err := parse.Key([]byte(path))
		if err != nil || got != (kv.Key{Bucket: "b", Name: name}) {
			t.Fatalf("seed %d: %q: got %q, %v, want %q", seed, path, got, err, name)
		}
	}
}

func hostileKey(rnd *rand.Rand) string {
	var out strings.Builder
	for range 1 + rnd.IntN(6) {
		if rnd.IntN(3) == 0 {
			out.WriteByte(byte(rnd.IntN(256)))
		} else {
			out.WriteString(hostileFragments[rnd.IntN(len(hostileFragments))])
		}
	}
	return out.String()
}

// lastWriteKV is a KV that keeps the last value of each key.
type lastWriteKV struct {
	memoryItems

	mu     sync.Mutex
	values map[kv.Key]string
}

func (l *lastWriteKV) Get(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	v, ok := l.values[g.Key]
	if !ok {
		return coordinator.GetResult{}, nil
	}
	return readResult(newValue(1, v)), nil
}

func (l *lastWriteKV) Put(_ context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.values[p.Key] = string(p.Value)
	return coordinator.PutResult{Token: vclock.Token{}, Siblings: 1}, nil
}

// TestHostileKeysOverTheWire writes hostile keys through a socket, each with a distinct value, and reads them
// back. No key may collide with another or reach a different route.
func TestHostileKeysOverTheWire(t *testing.T) {
	n := startServer(t, &lastWriteKV{values: map[kv.Key]string{}})
	const seed = 26
	rnd := rand.New(rand.NewPCG(seed, 0))
	keys := map[string]string{}
	w := n.dial()
	for len(keys) < 5_000 {
		name := hostileKey(rnd)
		keys[name] = fmt.Sprintf("value %d", len(keys))
		w.send(formatRequest("PUT", "/kv/b/"+encodeKey(name, rnd.IntN), fmt.Sprintf("Content-Length: %d", len(keys[name]))) + keys[name])
		if a := w.readResponse("PUT"); a.status != 204 {
			t.Fatalf("seed %d: PUT %q: %d %s", seed, name, a.status, a.body)
		}
	}
	for name, want := range keys {
		w.send(formatRequest("GET", "/kv/b/"+encodeKey(name, rnd.IntN)))
		if a := w.readResponse("GET"); a.status != 200 || a.body != want {
			t.Fatalf("seed %d: GET %q: %d %q, want %q", seed, name, a.status, a.body, want)
		}
	}
}
