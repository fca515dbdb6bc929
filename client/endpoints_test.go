package client

import (
	"regexp"
	"strings"
	"testing"
	"time"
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
	tried := map[*endpoint]int{p.named("a"): 1}
	for _, want := range []string{"b", "a", "b", "a"} {
		got, _ := p.pick(now, tried)
		if got.base.Host != want {
			t.Fatalf("picked %s after %v, want %s", got.base.Host, tried, want)
		}
		tried[got]++
	}
	if p.hasUntried(now, tried) {
		t.Error("a failing endpoint counts as untried")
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
