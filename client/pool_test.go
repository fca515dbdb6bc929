package client

import (
	"net"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/bearer"
)

// poolOf returns a pool with one endpoint for each letter in names, which is its host name.
func poolOf(t *testing.T, names string) *pool {
	t.Helper()
	var given []*endpoint
	for name := range strings.SplitSeq(names, "") {
		base, err := ParseEndpoint("http://" + name)
		if err != nil {
			t.Fatal(err)
		}
		given = append(given, &endpoint{base: base})
	}
	return newPool(given)
}

func (p *pool) named(name string) *endpoint {
	for _, e := range p.endpoints {
		if e.base.Host == name {
			return e
		}
	}
	return nil
}

var scriptSteps = regexp.MustCompile(`[a-c][!.~]?|\+`)

// TestPick runs scripts in which each step is an expected pick ("a"), a failure ("a!"), a response ("a."), a
// response with a Retry-After of 3 seconds ("a~"), or the passing of one second ("+").
func TestPick(t *testing.T) {
	tests := []struct{ name, endpoints, story string }{
		{"round robin", "abc", "abcab"},
		{"single endpoint", "a", "aaa!aa.a"},
		{"failed endpoints are skipped", "abc", "aa!bcbc"},
		{"one request probes after the penalty", "abc", "aa!bc+abcbc+a"},
		{"each failure doubles the penalty", "abc", "a!a!bc+bc+a"},
		{"a response clears the penalty", "abc", "a!a!a!a.abc"},
		{"busy endpoints are skipped until Retry-After", "ab", "aa~bb+b+b+a"},
		{"round robin if all endpoints fail", "ab", "a!b!abab"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			p, now := poolOf(t, tt.endpoints), time.Unix(0, 0)
			for i, step := range scriptSteps.FindAllString(tt.story, -1) {
				switch e := p.named(step[:1]); {
				case step == "+":
					now = now.Add(time.Second)
				case strings.HasSuffix(step, "!"):
					p.markFailed(e, now)
				case strings.HasSuffix(step, "."):
					p.markResponded(e, now, 0)
				case strings.HasSuffix(step, "~"):
					p.markResponded(e, now, 3*time.Second)
				default:
					if got, _ := p.pick(now, nil); got != e {
						t.Fatalf("step %d: picked %s, want %s", i, got.base.Host, step)
					}
				}
			}
		})
	}
}

// A request prefers endpoints that it has not tried, but would rather repeat one than use an endpoint that is
// known to fail.
func TestPickPrefersUntried(t *testing.T) {
	p, now := poolOf(t, "abc"), time.Unix(0, 0)
	p.markFailed(p.named("c"), now)
	tried := visits{p.named("a"): {count: 1}}
	for _, want := range []string{"b", "a", "b", "a"} {
		got, _ := p.pick(now, tried)
		if got.base.Host != want {
			t.Fatalf("picked %s after %v, want %s", got.base.Host, tried, want)
		}
		tried[got] = visit{count: tried[got].count + 1}
	}
	if p.hasUntried(now, tried, nil) {
		t.Error("a failing endpoint counts as untried")
	}
}

func TestEndpointKeepsItsTurnWhileRequestsAwaitWriting(t *testing.T) {
	p, now, conn := poolOf(t, "ab"), time.Unix(0, 0), new(sharedConn)
	p.named("a").sharing.current.Store(conn)
	var picks string
	for range maxRun + 3 {
		e, _ := p.pick(now, nil)
		if picks += e.base.Host; e.base.Host == "a" {
			conn.queuedCalls.Add(1)
		}
	}
	if want := strings.Repeat("a", maxRun) + "bab"; picks != want {
		t.Errorf("picked %s, want %s", picks, want)
	}
	conn.queuedCalls.Store(1)
	p.pick(now, nil)
	p.markFailed(p.named("a"), now)
	if e, _ := p.pick(now, nil); e.base.Host != "b" {
		t.Error("a failed endpoint has kept its turn")
	}
}

func TestPickWaitsForABusyEndpoint(t *testing.T) {
	p, now := poolOf(t, "a"), time.Unix(0, 0)
	p.markResponded(p.named("a"), now, 3*time.Second)
	if _, wait := p.pick(now.Add(time.Second), nil); wait != 2*time.Second {
		t.Errorf("wait %v, want 2s", wait)
	}
}

func TestPenaltyIsBounded(t *testing.T) {
	tests := map[int]time.Duration{1: time.Second, 2: 2 * time.Second, 5: 16 * time.Second, 6: maxPenalty, 1000: maxPenalty}
	for failures, want := range tests {
		if got := penaltyFor(failures); got != want {
			t.Errorf("penalty after %d failures %v, want %v", failures, got, want)
		}
	}
}

// discoveredEndpoint returns the endpoint of a discovered node of the cluster "c".
func discoveredEndpoint(host string) *endpoint {
	return node{cluster: "c", name: "n", host: host}.toEndpoint(schemePlain)
}

// When a failed endpoint recovers, the client switches back to it from the discovered node. The exception is
// an IP address that may now belong to another cluster. The client returns to such an address only if the
// discovered node fails.
func TestMarkRecovered(t *testing.T) {
	tests := []struct {
		name, given string
		cluster     string // cluster id that the recovered endpoint reports
		failures    int    // consecutive failures of the discovered node that replaced the endpoint
		back        bool
	}{
		{"the same cluster", "10.0.0.1:1", "c", 0, true},
		{"another cluster", "10.0.0.1:1", "d", 0, false},
		{"unknown cluster", "10.0.0.1:1", "", 0, false},
		{"another cluster, and the substitute fails", "10.0.0.1:1", "d", 1, true},
		{"a name that leads to another cluster", "n1:1", "d", 0, true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			base, err := ParseEndpoint(tt.given)
			if err != nil {
				t.Fatal(err)
			}
			given, now := &endpoint{base: base}, time.Unix(0, 0)
			p := newPool([]*endpoint{given})
			p.markFailed(given, now)
			other := discoveredEndpoint("10.0.0.9:1")
			p.addSubstitute(other)
			other.failures = tt.failures
			p.markRecovered(given, tt.cluster, now)
			if back := p.endpoints[0] == given; back != tt.back {
				t.Errorf("the given endpoint is in use again: %v", back)
			}
		})
	}
}

// A node may replace a failed endpoint only if no endpoint already points to it, by address or by name.
func TestUnusedNodes(t *testing.T) {
	p := poolOf(t, "abc")
	p.markFailed(p.named("b"), time.Unix(0, 0))
	p.addSubstitute(discoveredEndpoint("10.0.0.9:1"))
	p.markFailed(p.named("c"), time.Unix(0, 0))
	names := map[string]string{"a": "10.0.0.1:1", "c": "10.0.0.3:1"}
	leads := func(host, address string) bool { return names[host] == address }
	nodes := []node{{host: "10.0.0.1:1"}, {host: "b"}, {host: "10.0.0.3:1"}, {host: "10.0.0.9:1"}, {host: "10.0.0.10:1"}}
	// The host name "c" last resolved to 10.0.0.3. But "c" is failing and may point elsewhere by now, so the
	// node at 10.0.0.3 counts as unused.
	want := []node{{host: "10.0.0.3:1"}, {host: "10.0.0.10:1"}}
	if got := p.unusedNodes(nodes, leads); !slices.Equal(got, want) {
		t.Errorf("unused nodes are %v, want %v", got, want)
	}
}

// If a discovered node leaves the cluster, the endpoint that it replaced must be used again.
func TestRetainSubstitutes(t *testing.T) {
	p := poolOf(t, "ab")
	substitutes := []*endpoint{discoveredEndpoint("10.0.0.1:1"), discoveredEndpoint("10.0.0.2:1")}
	for i, e := range substitutes {
		p.markFailed(p.given[i], time.Unix(0, 0))
		p.addSubstitute(e)
	}
	p.retainSubstitutes([]node{*substitutes[1].node})
	if p.endpoints[0] != p.given[0] || p.endpoints[1] != substitutes[1] {
		t.Errorf("endpoints in use are %v", p.endpoints)
	}
}

func TestResolvesTo(t *testing.T) {
	d := newDialer(nil, new(bearer.Token))
	d.names["n1"] = lookup{addresses: []net.IPAddr{{IP: net.IPv4(10, 0, 0, 1)}}}
	for to, want := range map[string]bool{"10.0.0.1:1": true, "10.0.0.1:2": false, "10.0.0.2:1": false} {
		if d.resolvesTo("n1:1", to) != want {
			t.Errorf("n1:1 leads to %s: want %v", to, want)
		}
	}
}
