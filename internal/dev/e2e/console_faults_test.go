//go:build e2e

package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// TestConsoleFaults causes each fault with the console's buttons, and finds its effects in traces, the slow log and the
// list of repairs. The key carts/ann has a replica on every node.
func TestConsoleFaults(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t, 3)
	c.put(2, "carts/ann?w=all", "milk")
	p := openConsole(t, c.consoleURL())
	checkSlowReplica(c, p)
	checkNetworkPartition(p)
	checkReadRepair(c, p)
	checkWipedNode(p)
}

// causeFault selects a node on the Cluster page, and presses the button of a fault.
func (p *console) causeFault(op, node string) {
	p.t.Helper()
	p.run(`location.hash = "#/"`)
	p.press("#faults [data-select=" + node + "]")
	p.press("#faults [data-op=" + op + "]:enabled")
}

// startTrace opens the key carts/ann, sets r or w, and presses the button that traces a read or write.
func (p *console) startTrace(op, option, value string) {
	p.t.Helper()
	p.run(`location.hash = "#/key/carts/ann"`)
	p.await("the trace has the option "+option, time.Minute, fmt.Sprintf(
		`((e) => e && (e.value = %q, e.dispatchEvent(new Event("change"))))(document.querySelector("#trace [name=%s]"))`, value, option))
	p.press("[data-op=trace-" + op + "]:enabled")
}

func (p *console) traceWrite(w, from, to string) {
	p.t.Helper()
	p.startTrace("write", "w", w)
	p.replaceText("#trace textarea", from, to)
	p.pressToClose("#trace [data-op=store]")
}

func (p *console) healNetwork() {
	p.t.Helper()
	p.press("#faults-in-force [data-op=heal]:enabled")
	p.await("no fault is in force", time.Minute, `document.querySelector("#faults-in-force").hidden`)
}

func checkSlowReplica(c *devCluster, p *console) {
	p.causeFault("slow", "n3")
	p.awaitText("#faults-in-force", "n3 is slowed by 200 ms")
	p.traceWrite("all", "milk", "tea")
	p.awaitText("#trace-outcome", "w=all: status 204")
	p.awaitText("#trace-outcome", "replica n3")
	p.await("the write to n3 has a long bar", time.Minute,
		`parseFloat(document.querySelector(".waterfall [data-kind=write][data-peer=n3] rect").getAttribute("width")) > 30`)
	p.await("the ring marks the replicas", time.Minute, `document.querySelectorAll(".key-ring .replica .link").length === 3`)
	p.awaitText(".copies", "version vector entry n1")
	p.awaitText(".copies", "version vector entry n2")
	c.expectBody("/v1/kv/carts/ann", "tea")
	p.await("the toast is gone", time.Minute, `!document.querySelector("#toast.shown")`)
	p.screenshot("trace-write")
	p.do(chromedp.EmulateViewport(390, 900))
	p.await("the page fits a phone", 20*time.Second, `document.documentElement.scrollWidth <= 390`)

	p.run(`location.hash = "#/load"`)
	p.awaitText("#slowlog", "w=all")
	p.awaitText("#slowlog", "replica n3")
	p.screenshot("slowlog")
	p.healNetwork()
}

func checkNetworkPartition(p *console) {
	p.causeFault("partition", "n3")
	p.awaitText("#faults-in-force", "(n1, n2) and (n3)")
	p.startTrace("read", "r", "all")
	p.await("the failed read has a trace", time.Minute,
		`document.querySelector("#trace-outcome .mark.bad") && document.querySelector(".waterfall .failed")`)
	p.screenshot("trace-failed")
	p.traceWrite("2", "tea", "eggs")
	p.awaitText(".waterfall [data-kind=hint]", "n3")
	p.screenshot("trace-hint")
	p.run(`location.hash = "#/"`)
	p.awaitText(".verdict", "n3 is not responding")
	p.awaitText(".findings", "if it is running, check the network")
	p.screenshot("partition")

	p.run(`location.hash = "#/healing"`)
	p.awaitText("#repair-log", "n3 is not included")
	p.healNetwork()
	p.awaitText("#repair-log tbody", "Hint delivery"+"n1 → n3")
}

// checkReadRepair lets n3 miss a write that neither hints nor anti-entropy can deliver.
func checkReadRepair(c *devCluster, p *console) {
	c.control(devcontrol.OpAntiEntropyOff, "")
	p.awaitText("#faults-in-force", "Anti-entropy is off")
	c.control(devcontrol.OpKill, "n3")
	c.put(2, "carts/bob", "milk")
	c.control(devcontrol.OpKill, "n2") // n2 has the hint
	c.control(devcontrol.OpRestart, "n3")
	c.get(3, "carts/bob")
	p.awaitText("#repair-log tbody", "Read repair"+"n1 → n3, carts/bob")
	c.control(devcontrol.OpRestart, "n2")
	c.control(devcontrol.OpAntiEntropyOn, "")
}

func checkWipedNode(p *console) {
	p.causeFault("wipe", "n2")
	p.pressToClose("dialog[open] .danger")
	p.run(`location.hash = "#/healing"`)
	p.awaitText("#repair-log tbody", "Merkle exchange (catch-up)"+"n2 with")
	p.await("n2 counts the key as repaired", time.Minute, `document.querySelector("[data-row=n2] [data-label=Repaired]").textContent > 0`)
	p.screenshot("repairs")
	p.press("#repair-log [data-op=hints]")
	p.await("only hints are listed", time.Minute, `!document.querySelector("#repair-log tbody").textContent.includes("Merkle")`)
}
