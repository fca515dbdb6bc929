package node

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/ring"
)

// After a change of the layout each record is where it belongs, and nowhere else; it is
// read through every node, and deletes are reaped.
func TestHandover(t *testing.T) {
	t.Parallel()
	const keys, partitions = 200, 16
	nodes := make([]*Node, 4)
	seeds := make([]string, 0, len(nodes))
	for i := range nodes {
		cfg := configOf(t, i, len(nodes), seeds)
		cfg.Partitions = partitions
		cfg.Repairs = RepairOptions{ReapEvery: 100 * time.Millisecond, Reap: reap.Rules{After: time.Second, IDMemory: time.Second}}
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	url := func(n *Node, i int) string { return fmt.Sprintf("%s/kv/b/k%d", n.ClientURL(), i) }
	for i := range keys {
		if res := request(t, http.MethodPut, url(nodes[i%4], i), nil, strings.NewReader("milk")); res.status != http.StatusNoContent {
			t.Fatalf("put: %d %s", res.status, res.body)
		}
	}
	err := nodes[0].Views().Change(func(v ring.View) (ring.View, error) {
		members := append([]ring.Member(nil), v.Newest().Members()...)
		members[0].Weight, members[1].Weight = 1, 3
		next, err := v.Succeed(members)
		if err != nil {
			return v, err
		}
		old := v.Newest().Hash()
		v, err = v.With(next)
		if err != nil {
			return v, err
		}
		return v.Retire(old)
	})
	if err != nil {
		t.Fatal(err)
	}
	until(t, "nobody holds what it does not own", func() bool {
		held, surplus := uint64(0), uint64(0)
		for _, n := range nodes {
			if len(n.Views().Durable().Retired()) == 0 {
				return false // it has not heard of the change
			}
			surplus += n.RepairStats().Cleanup.Surplus
			for p := range uint16(partitions) {
				held += n.Store().CountBelow(p, 255)
			}
		}
		return surplus == 0 && held == 3*keys
	})
	dropped := uint64(0)
	for i := range keys {
		for _, n := range nodes {
			if res := request(t, http.MethodGet, url(n, i), nil, nil); res.status != http.StatusOK || res.body != "milk" {
				t.Fatalf("get: %d %s", res.status, res.body)
			}
		}
		if res := request(t, http.MethodDelete, url(nodes[i%4], i)+"?overwrite=true", nil, nil); res.status != http.StatusNoContent {
			t.Fatalf("delete: %d %s", res.status, res.body)
		}
	}
	for _, n := range nodes {
		dropped += n.RepairStats().Cleanup.Dropped
	}
	if dropped == 0 {
		t.Error("no record had to go")
	}
	until(t, "deletes are reaped", func() bool {
		for _, n := range nodes {
			for p := range uint16(partitions) {
				if n.Store().CountBelow(p, 255) > 0 {
					return false
				}
			}
		}
		return true
	})
}
