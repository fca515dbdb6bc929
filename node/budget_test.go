package node

import (
	"net/http"
	"testing"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// Requests for data count as clients on both ports, and at every replica. Health checks and the nodes' own calls do not.
func TestBudgetSeesClients(t *testing.T) {
	trials.SkipUnlessSlow(t)
	nodes := startRedis(t, 3)
	countLimited := func() (limited int) {
		for _, n := range nodes {
			if n.budget.ShareOf(budget.Cleanup) != budget.Unlimited {
				limited++
			}
		}
		return limited
	}
	for port, write := range map[string]func(){
		"HTTP":  func() { putValue(t, nodes[0], "b/k?overwrite=true", "v") },
		"Redis": func() { runRedis(t, nodes[0], "SET k v") },
	} {
		waitFor(t, "all nodes have seen the clients of "+port, func() bool {
			write()
			return countLimited() == len(nodes)
		})
		waitFor(t, "no node has clients", func() bool {
			doRequest(t, http.MethodGet, nodes[0].ClientURL()+"/readyz", nil, nil)
			runRedis(t, nodes[0], "PING")
			return countLimited() == 0
		})
	}
}
