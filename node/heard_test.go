package node

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func TestWhatANodeGoesBy(t *testing.T) {
	const patience = 10 * time.Second
	for says, c := range map[string]struct {
		word

		goes bool
	}{
		"it has just started":                  {word{TableStatus{Known: true}, time.Second}, false},
		"one tells, and more may":              {word{TableStatus{Known: true, Synced: true, OthersAlive: true}, time.Second}, false},
		"nobody is there":                      {word{TableStatus{Known: true}, patience}, true},
		"too few are there, and one has told":  {word{TableStatus{Known: true, Synced: true, OthersAlive: true}, patience}, true},
		"others are there and may tell":        {word{TableStatus{Known: true, OthersAlive: true}, patience}, false},
		"it is new, and they are out of reach": {word{TableStatus{OthersAlive: true}, 3 * patience}, false},
		"others are there, but out of reach":   {word{TableStatus{Known: true, OthersAlive: true}, 3 * patience}, true},
	} {
		if got := c.goesBy(patience); got != c.goes {
			t.Errorf("%s: %t", says, got)
		}
	}
}

// Nodes are compared with in turn, and who is back comes first.
func TestRota(t *testing.T) {
	now, down := time.Now(), map[kv.NodeID]bool{3: true}
	alive := func(id kv.NodeID) bool { return !down[id] }
	others := []ring.Member{{ID: 1}, {ID: 3}, {ID: 4}}
	r := rota{last: 2}
	for _, c := range []struct {
		after time.Duration
		back  kv.NodeID
		next  kv.NodeID // 0: nobody
	}{
		{0, 0, 3}, {time.Second, 0, 0}, {time.Second, 3, 3}, {time.Second, 0, 0}, {compareEvery, 0, 4}, {compareEvery, 0, 1}, {time.Second, 0, 0},
	} {
		now = now.Add(c.after)
		delete(down, c.back)
		if next, due := r.turn(others, alive, now); due != (c.next != 0) || next.ID != c.next {
			t.Errorf("after %v: %v, %t, want %v", c.after, next.ID, due, c.next)
		}
	}
	if _, due := new(rota).turn(nil, alive, now); due {
		t.Error("compares with nobody")
	}
}

// ask sends a request to the port for clients, with a token or without, and returns the
// status and the body.
func ask(t *testing.T, n *Node, path, token string) (status int, body string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, n.ClientURL()+path, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	answer, err := client.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		t.Fatal(err)
	}
	return answer.StatusCode, string(text)
}

// A node that was away while its cluster was closed lets nobody in on its return, from its
// first answer on, and takes no token that was revoked meanwhile.
func TestClosedWhileAway(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	text, made, _, err := nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Read})
	if err != nil {
		t.Fatal(err)
	}
	away := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := nodes[0].AccessAdmin().Revoke(t.Context(), made.Name); err != nil {
		t.Fatal(err)
	}
	if _, err := nodes[0].AccessAdmin().Set(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	away.Seeds = []string{nodes[0].gossip.Address()}
	back := startNode(t, away)
	for last := false; !last; {
		last = back.TakesPart() // before the requests, so that some come behind that
		for _, token := range []string{"", text} {
			for _, path := range []string{"/kv/b/k", "/buckets", "/cluster"} {
				if status, body := ask(t, back, path, token); status != http.StatusUnauthorized && status != http.StatusServiceUnavailable {
					t.Fatalf("%s with token %q: %d %s", path, token, status, body)
				}
			}
		}
	}
}

// A node whose cluster is away serves by what it knew, and says so.
func TestAloneByWhatItKnew(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	text, _, _, err := nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Read})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := nodes[0].AccessAdmin().Set(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
	alone := nodes[1].cfg
	alone.Repairs.Patience = 200 * time.Millisecond
	back := startNode(t, alone)
	if status, body := ask(t, back, "/cluster", text); status != http.StatusServiceUnavailable {
		t.Errorf("at once: %d %s", status, body)
	}
	await(t, "it goes by what it knew", func() bool {
		status, _ := ask(t, back, "/cluster", text)
		return status == http.StatusOK
	})
	if status, _ := ask(t, back, "/cluster", ""); status != http.StatusUnauthorized {
		t.Errorf("without a token: %d", status)
	}
	if _, body := ask(t, back, "/readyz?verbose", text); !strings.Contains(body, "[!] access: closed, as this node knew before") {
		t.Errorf("it does not say so: %s", body)
	}
}
