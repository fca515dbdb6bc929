//go:build e2e

package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// TestConsoleIncompleteKnowledge checks that the console presents neither old nor partial data as good news.
func TestConsoleIncompleteKnowledge(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t, 3)
	c.put(1, "carts/ann?w=all", "milk")
	c.put(1, "carts/ann?w=all", "eggs")
	c.put(1, "a-bucket/without-siblings?w=all", "v")
	p := openConsole(t, c.consoleURL())
	checkSilentNode(c, p)
	checkPendingHints(c, p)
	checkPausedServer(c, p)
	checkRestartedCluster(c, p)
}

func (c *devCluster) control(op devcontrol.Op, node string) {
	c.t.Helper()
	if _, err := devcontrol.Send(c.t.Context(), devcluster.SocketPath(c.plan.PortBase), op, node); err != nil {
		c.t.Fatal(err)
	}
}

// open changes the page's address.
func (p *console) open(fragment string) {
	p.t.Helper()
	p.run(fmt.Sprintf("location.hash = %q", fragment))
}

// checkSilentNode leaves n3 down.
func checkSilentNode(c *devCluster, p *console) {
	const reads = `document.querySelector("#http .key b")?.textContent`
	p.open("#/load?node=n3")
	p.await("n3 has a rate of reads", time.Minute, `Number(`+reads+`) >= 0`)
	p.awaitText("#redis", "No Redis traffic")
	c.control(devcontrol.OpKill, "n3")
	p.awaitText("#no-data", "n3 has no current data")
	p.await("n3 has no rate of reads", time.Minute, reads+` === "–"`)
	p.screenshot("load-silent")
	p.open("#/healing")
	p.awaitText("main", "The quarantine is empty on the nodes that respond")
	p.screenshot("repairs-silent")
}

// checkPendingHints keeps a real backlog in the responses of /nodes, because n3 would fetch it between two polls.
func checkPendingHints(c *devCluster, p *console) {
	c.put(1, "notes/missed", "v")
	p.open("#/")
	p.run(`window.realFetch = fetch; let backlog; window.fetch = async (path, options) => {
		const response = await realFetch(path, options);
		if (path !== "/v1/nodes") return response;
		const state = await response.json();
		const { repairs } = state.nodes.find((n) => n.name === "n1");
		if (repairs.hints.some((h) => h.count > 0)) backlog = repairs.hints;
		repairs.hints = backlog ?? [];
		window.hasBacklog = Boolean(backlog);
		return Response.json(state);
	}`)
	p.await("n1 reports a hint", time.Minute, `window.hasBacklog`)
	c.control(devcontrol.OpRestart, "n3")
	p.awaitText(".verdict.warn", "The replicas still lack")
	p.awaitText("tr[data-node=n3]", "catching up")
	p.screenshot("hints-pending")
	p.run(`window.fetch = realFetch`)
	p.awaitText(".findings", "3 of 3 copies")
	p.await("n3 has caught up", time.Minute, `!document.querySelector("main").textContent.includes("catching up")`)
}

func checkPausedServer(c *devCluster, p *console) {
	c.control(devcontrol.OpPause, "n1")
	p.awaitText("#stale", "has not responded yet") // before the request times out
	p.awaitText(".verdict", "health is unknown")
	p.await("no visible part of the page is good", time.Minute, `![...document.querySelectorAll(".ok")].some((e) => e.checkVisibility())`)
	p.screenshot("stale")
	c.control(devcontrol.OpResume, "n1")
	p.await("the page is current", time.Minute, `!document.querySelector("#stale, .stale, .verdict.off")`)

	p.open("#/key/carts/ann")
	p.awaitText("main", "All 3 replicas agree")
	c.control(devcontrol.OpAntiEntropyOff, "")
	c.control(devcontrol.OpKill, "n1")
	p.awaitText("#stale", "is not responding. Anything below is from")
	p.awaitText("#top", "health is unknown")
	p.await("the key is marked as stale", time.Minute, `document.querySelector("main.stale")`)
	p.screenshot("stale-key")
}

// checkRestartedCluster restarts all nodes while anti-entropy is off. They forget the conflicts and the comparisons.
func checkRestartedCluster(c *devCluster, p *console) {
	for _, node := range []string{"n1", "n2", "n3"} {
		c.control(devcontrol.OpRestart, node)
	}
	p.open("#/healing")
	p.awaitText(`[data-row=n3] [data-label="Last fully in sync"]`, "not yet")
	p.open("#/")
	p.awaitText("#replicas", "has not yet confirmed that all replicas are equal")
	c.expectBody("/v1/kv/carts?siblings=true&r=all", "ann")
	p.open("#/siblings")
	p.awaitText("#conflicts", "carts/ann"+"2 values")
	p.screenshot("conflicts")
}
