//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/chromedp"

	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/internal/devcluster/clustertest"
)

// browsers lists the names under which Chromium or Chrome may be installed.
var browsers = []string{"chromium", "chromium-browser", "google-chrome", "google-chrome-stable"}

// TestConsole drives the web console like an operator: it kills a node, watches the hints for that node
// accumulate, restarts the node, and merges the siblings of a key. With CONSOLE_PICTURES=DIR it saves
// screenshots in DIR.
func TestConsole(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t)
	home := c.consoleURL()
	p := openConsole(t, home)
	p.await("the cluster is healthy", 20*time.Second,
		`document.querySelector(".verdict.ok") && document.querySelectorAll("tr[data-level=ok]").length === 5`)
	p.screenshot("well")

	p.click(`button[aria-label="Kill n3"]`)
	p.await("n3 is down", 10*time.Second, `document.querySelector("tr[data-node=n3][data-level=bad]")`)
	p.screenshot("down")

	for i := range 200 {
		c.put(1, fmt.Sprintf("console/k%d", i), "v")
	}
	c.put(1, "carts/ann", "milk")
	c.put(2, "carts/ann", "eggs")
	p.click(`a[href="#/healing"]`)
	p.await("hints wait for n3", 20*time.Second, `document.querySelector("#hints tr[data-row=n3]")`)
	p.await("the chart shows them", 30*time.Second, `Number(document.querySelector(".chart .key b").textContent) > 0`)
	p.screenshot("hints")
	p.click(`a[href="#/"]`)
	p.click(`button[aria-label="Start n3"]`)
	p.await("n3 is up", 60*time.Second, `document.querySelector("tr[data-node=n3][data-level=ok]")`)
	p.click(`a[href="#/healing"]`)
	p.await("all hints are delivered", 60*time.Second,
		`document.querySelector(".chart .key b").textContent === "0" && !document.querySelector("#hints")`)
	p.screenshot("healed")

	p.click(`a[href="#/siblings"]`)
	p.click(`a[href="#/siblings/carts/ann"]`)
	p.await("both values are shown", 10*time.Second, `document.querySelectorAll(".values article").length === 2`)
	p.screenshot("siblings")
	p.do(chromedp.SetValue(chromedp.CSS("textarea"), "milk and eggs"))
	p.click(`.merge button`)
	p.await("the page asks for confirmation", 5*time.Second, `document.querySelector("dialog[open]")?.textContent.includes("carts/ann")`)
	p.click(`dialog .danger`)
	p.await("no key has several values", 10*time.Second, `document.querySelector(".card .muted")?.textContent === "No keys have siblings."`)
	if got := c.get(4, "carts/ann"); got != "milk and eggs" {
		t.Errorf("the merged value is %q", got)
	}

	p.click(`a[href="#/key"]`)
	p.do(chromedp.SendKeys(chromedp.CSS("input[name=key]"), "carts/ann\n"))
	p.await("its owners are shown", 10*time.Second, `document.querySelectorAll(".copies thead th").length === 3`)
	p.screenshot("key")
	p.click(`a[href="#/load"]`)
	p.await("the load is drawn", 20*time.Second, `document.querySelectorAll(".chart .line").length === 8`)
	p.screenshot("load")
	p.checkBrowserLog(home)
}

// Resolving siblings in the console must keep the TTL, and the exact bytes of the metadata.
func TestConsoleKeepsTTLAndMetadata(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t)
	p := openConsole(t, c.consoleURL())
	stored := http.Header{"X-Starling-Meta-Author": {"Łukasz Zoë"}, "X-Starling-Meta-Latin1": {"Zo\xeb"}, "Content-Type": {"text/x-cart"}}
	send := func(method, target, body string, header http.Header) (status int, got http.Header, text string) {
		url := "http://" + c.plan.Node(1).Listen + "/kv/" + target
		req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		req.Header, req.Close = header, true
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer res.Body.Close()
		data, _ := io.ReadAll(res.Body)
		return res.StatusCode, res.Header, string(data)
	}
	for key, button := range map[string]string{"carts/kept": ".values article button", "carts/merged": ".merge button"} {
		written := time.Now()
		for _, value := range []string{"milk\r\n--", "milk\r\n--2"} {
			send(http.MethodPut, key+"?ttl=1h", value, stored)
		}
		expires := time.Now().Add(time.Hour)
		p.do(chromedp.Navigate(fmt.Sprintf("%s?%s#/siblings/%s", c.consoleURL(), key, key)))
		p.await("both values are shown", 30*time.Second, `document.querySelectorAll(".values article").length === 2`)
		p.click(button)
		p.await("the page asks for confirmation", 30*time.Second, `document.querySelector("dialog[open]")`)
		p.click(`dialog .danger`)
		p.await("the value is stored", 30*time.Second, `document.getElementById("toast").textContent.includes("has one value")`)

		status, header, body := send(http.MethodGet, key, "", nil)
		got, err := time.Parse(time.RFC3339, header.Get("X-Starling-Expires"))
		if status != http.StatusOK || !strings.HasPrefix(body, "milk") || err != nil ||
			got.Sub(expires).Abs() > time.Since(written)+2*time.Second {
			t.Errorf("%s: %d %q, expires %v, want %v", key, status, body, got, expires)
		}
		for name := range stored {
			if header.Get(name) != stored.Get(name) {
				t.Errorf("%s: %s is %q, want %q", key, name, header.Get(name), stored.Get(name))
			}
		}
	}
}

func skipWithoutBrowser(t *testing.T) {
	t.Helper()
	if !slices.ContainsFunc(browsers, func(name string) bool { _, err := exec.LookPath(name); return err == nil }) {
		t.Skip("THE CONSOLE IS NOT TESTED: no browser is installed; on Debian: apt-get install chromium")
	}
}

// devCluster is a cluster of five nodes under starling dev. The console can kill and start nodes only in such a cluster.
type devCluster struct {
	t    *testing.T
	plan devcluster.Plan
}

func startDevCluster(t *testing.T) *devCluster {
	t.Helper()
	const nodes = 5
	base := clustertest.FreePortBase(t, nodes)
	cmd := exec.Command(clustertest.Binary, "dev", "--nodes="+strconv.Itoa(nodes), "--port-base="+strconv.Itoa(base), "--dir="+t.TempDir())
	dev, err := devcluster.StartProcess(cmd, filepath.Join(t.ArtifactDir(), "dev.log"), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		dev.Signal(os.Interrupt)
		dev.Wait()
	})
	clustertest.Await(t, "all nodes are ready", func() bool {
		if !dev.Running() {
			t.Fatalf("starling dev has exited:\n%s", strings.Join(dev.LogTail(40), "\n"))
		}
		all, err := devcluster.Send(t.Context(), devcluster.SocketPath(base), devcluster.OpStatus, "")
		return err == nil && !slices.ContainsFunc(all, func(s devcluster.Status) bool { return s.State != "ready" })
	})
	return &devCluster{t, devcluster.Plan{Nodes: nodes, PortBase: base}}
}

func (c *devCluster) consoleURL() string { return "http://" + c.plan.Node(1).Admin + "/" }

// put writes a value through the node with the given number. It sends no causal context, so a second put
// creates a sibling.
func (c *devCluster) put(node int, key, value string) {
	c.t.Helper()
	mustSend(c.t, http.MethodPut, c.plan.Node(node).Listen, "/kv/"+key, value, http.StatusNoContent)
}

func (c *devCluster) get(node int, key string) string {
	c.t.Helper()
	return mustSend(c.t, http.MethodGet, c.plan.Node(node).Listen, "/kv/"+key, "", http.StatusOK)
}

// console is a browser tab that shows the web console.
type console struct {
	t        *testing.T
	tab      context.Context
	problems []string // errors and warnings in the browser's log
	requests []string // URLs that the page has requested
	watching chan struct{}
}

func openConsole(t *testing.T, url string) *console {
	t.Helper()
	tab, end := chromedp.NewContext(t.Context())
	p := &console{t: t, tab: tab, watching: make(chan struct{})}
	messages, requests := chromedp.Console(tab), chromedp.Events(tab, network.RequestWillBeSent)
	go func() {
		defer close(p.watching)
		for m, err := range messages {
			if err != nil {
				return
			}
			if m.Type != chromedp.ConsoleLog {
				p.problems = append(p.problems, fmt.Sprintf("%s: %s", m.Type, m.Text))
			}
		}
	}()
	asked := make(chan struct{})
	go func() {
		defer close(asked)
		for r, err := range requests {
			if err != nil {
				return
			}
			p.requests = append(p.requests, r.Request.URL)
		}
	}()
	t.Cleanup(func() { end(); <-p.watching; <-asked })
	if _, err := chromedp.Call(tab, network.Enable, network.EnableParams{}); err != nil {
		t.Fatal(err)
	}
	p.do(chromedp.EmulateViewport(1200, 900), chromedp.Navigate(url))
	return p
}

func (p *console) do(steps ...chromedp.Action[chromedp.Void]) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.tab, 20*time.Second)
	defer cancel()
	if err := chromedp.Do(ctx, steps...); err != nil {
		p.t.Fatal(err)
	}
}

func (p *console) click(what string) {
	p.t.Helper()
	p.await(what, 20*time.Second, fmt.Sprintf("document.querySelector(%q)", what))
	p.do(chromedp.Click(chromedp.CSS(what)))
}

// await waits until a JavaScript expression is truthy in the page. It fails the test after the given time.
func (p *console) await(what string, within time.Duration, expression string) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.tab, within)
	defer cancel()
	poll := time.NewTicker(100 * time.Millisecond)
	defer poll.Stop()
	for {
		holds, err := chromedp.Run(ctx, chromedp.Evaluate[bool]("!!("+expression+")"))
		if err == nil && holds {
			return
		}
		select {
		case <-ctx.Done():
			text, _ := chromedp.Run(p.tab, chromedp.Evaluate[string]("document.body.innerText"))
			p.t.Fatalf("timed out after %v waiting until %s (%v); the page shows:\n%s\n%s", within, what, err, text, strings.Join(p.problems, "\n"))
		case <-poll.C:
		}
	}
}

// screenshot saves screenshots of the page in light mode, in dark mode, and at the width of a phone. It does
// nothing unless CONSOLE_PICTURES is set.
func (p *console) screenshot(name string) {
	dir := os.Getenv("CONSOLE_PICTURES")
	if dir == "" {
		return
	}
	p.t.Helper()
	for _, look := range []struct {
		name, scheme string
		width        int64
	}{{"light", "light", 1200}, {"dark", "dark", 1200}, {"phone", "light", 375}} {
		scheme := []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: look.scheme}}
		_, err := chromedp.Call(p.tab, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: scheme})
		if err != nil {
			p.t.Fatal(err)
		}
		p.do(chromedp.EmulateViewport(look.width, 900))
		shot, err := chromedp.Run(p.tab, chromedp.FullScreenshot(100))
		if err == nil {
			err = os.WriteFile(filepath.Join(dir, name+"-"+look.name+".png"), shot, 0o600)
		}
		if err != nil {
			p.t.Fatal(err)
		}
	}
	p.do(chromedp.EmulateViewport(1200, 900))
}

// checkBrowserLog closes the tab. It fails the test if the browser has logged an error or a warning, or if
// the page has requested a URL outside of home, the console's base URL.
func (p *console) checkBrowserLog(home string) {
	p.t.Helper()
	if err := chromedp.Cancel(p.tab); err != nil {
		p.t.Error(err)
	}
	<-p.watching
	if len(p.problems) > 0 {
		p.t.Errorf("the browser logged:\n%s", strings.Join(p.problems, "\n"))
	}
	if len(p.requests) < 20 {
		p.t.Errorf("only %d requests were seen", len(p.requests))
	}
	for _, url := range p.requests {
		if !strings.HasPrefix(url, home) {
			p.t.Errorf("the page requested the foreign URL %s", url)
		}
	}
}
