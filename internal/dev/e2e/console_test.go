//go:build e2e

package e2e

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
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

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// browsers lists the names under which Chromium or Chrome may be installed.
var browsers = []string{"chromium", "chromium-browser", "google-chrome", "google-chrome-stable"}

// TestConsole drives the web console like an operator: it kills a node, watches the hints for that node
// accumulate, restarts the node, and merges the siblings of a key. With CONSOLE_PICTURES=DIR it saves
// screenshots in DIR.
func TestConsole(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t, 5)
	home := c.consoleURL()
	p := openConsole(t, home)
	p.await("the cluster is healthy", 20*time.Second,
		`document.querySelector(".verdict.ok") && document.querySelectorAll("tr[data-level=ok]").length === 5`)
	p.await("the missing backup is not shown as good", 5*time.Second,
		`[...document.querySelectorAll(".findings li")].find((li) => li.textContent.includes("no backup yet")).querySelector(".mark.off")`)
	p.screenshot("well")

	p.click(`button[aria-label="Kill n3"]`)
	p.await("n3 is down", 10*time.Second, `document.querySelector("tr[data-node=n3][data-level=bad]")`)
	p.awaitText("#resources tr[data-row=n3]", "not responding")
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
	p.await("the load is drawn", 20*time.Second, `document.querySelectorAll("#http .chart .line").length === 8`)
	p.screenshot("load")
	p.checkBrowserLog(home)
}

// Resolving siblings in the console must keep the TTL, and the exact bytes of the metadata.
func TestConsoleKeepsTTLAndMetadata(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t, 5)
	p := openConsole(t, c.consoleURL())
	stored := http.Header{"X-Starling-Meta-Author": {"Łukasz Zoë"}, "X-Starling-Meta-Latin1": {"Zo\xeb"}, "Content-Type": {"text/x-cart"}}
	send := func(method, target, body string, header http.Header) (status int, got http.Header, text string) {
		address := "http://" + c.plan.Node(1).Listen + "/v1/kv/" + target
		req, err := http.NewRequestWithContext(t.Context(), method, address, strings.NewReader(body))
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

// TestConsoleData browses and deletes data whose names and values are binary, large or contain markup. It
// then checks the cards for resources, Redis load, the slow log, hot keys and the log level.
func TestConsoleData(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t, 1)
	n1 := c.plan.Node(1)
	const markup = `<img src=x onerror="console.error('ran')">`
	mustSend(t, http.MethodPut, n1.Admin, "/v1/buckets/shop", `{"ttl": "48h"}`, http.StatusOK)
	c.put(1, "shop/"+url.PathEscape(markup+"\xff\n"), markup+strings.Repeat("x", 5000))
	mustSend(t, http.MethodPut, n1.Admin, "/v1/slowlog/threshold", `{"threshold": "1ns"}`, http.StatusOK)
	redis := dialRedis(t, n1.Redis)
	redis("SELECT 8")
	for i := range 110 { // more than the console requests at a time
		name := fmt.Sprintf("%03d\xff", i)
		redis("SADD set "+name, "HSET hash "+name+" v", fmt.Sprintf("ZADD zset %d %s", i, name), "RPUSH list "+name, "XADD stream * f "+name)
	}
	redis("XGROUP CREATE stream mailers 0")
	many := "MSET"
	for i := range 600 { // more than one request to /drop/ deletes
		many += fmt.Sprintf(" old+%03d v", i)
	}
	redis(many)

	home := c.consoleURL()
	p := openConsole(t, home+"#/data")
	p.awaitText("#buckets", "605")
	p.await("the ~ in the name of a bucket is not explained as an estimate", 20*time.Second,
		`document.querySelector("#buckets .note").textContent.startsWith("The size counts")`)
	p.click(`a[href="#/key"]`)
	p.await("the Key box is shown", 20*time.Second, `document.querySelector("input[name=key]")`)
	p.do(chromedp.SendKeys(chromedp.CSS("input[name=key]"), "shop\n"))
	p.awaitText("#keys", markup+`\xFF\x0A`)
	p.awaitText("#keys tbody", "5.0 kB"+"2 d")
	p.awaitText("#commands", "--deleted --bucket=shop --dry-run")
	p.press("#keys a")
	for _, text := range []string{markup + "xxx", "the first 2.0 kB of 5.0 kB", "expires in 2 d"} {
		p.awaitText("#contents", text)
	}
	for _, key := range []string{"set", "hash", "zset", "list", "stream"} {
		p.run(`location.hash = "#/key/redis-8~one/` + key + `"`)
		for _, text := range []string{`049\xFF`, `099\xFF`} {
			p.awaitText(".items", text)
			p.press(".items [data-op=next]:enabled")
		}
		p.awaitText(".items", `109\xFF`)
		p.awaitText(".items", "101–110 of 110")
	}
	p.awaitText(`[data-kind="Consumer groups"]`, "mailers")

	p.run(`location.hash = "#/data/redis-8~one/s"`)
	p.awaitText("#keys tbody", "set"+"set"+"110 members"+"none"+"stream"+"stream"+"110 entries"+"none")
	p.run(`location.hash = "#/data/redis-8~one/old%2B"`)
	p.awaitText("#keys", "old+049")
	p.press("#keys [data-op=next]:enabled")
	p.awaitText("#keys", "old+099")
	// Press Stop while the first page is being deleted.
	p.run(`const send = fetch; window.fetch = (path, options) => {
		if (path.startsWith("/v1/drop/")) { window.fetch = send; document.querySelector("[data-op=stop]").click(); }
		return send(path, options);
	}`)
	p.confirmDeletion("redis-8~one")
	p.awaitText(".deletion[data-status=stopped]", "500 keys deleted")
	if left := redis("DBSIZE"); left != ":105" {
		t.Errorf("DBSIZE is %s after the deletion was stopped, want 105", left)
	}
	p.press("[data-op=resume]")
	p.awaitText(".deletion[data-status=done]", "600 keys deleted")
	p.awaitText("#keys", "No key begins with this prefix.")
	if left := redis("DBSIZE"); left != ":5" {
		t.Errorf("DBSIZE is %s, want the 5 keys without the prefix", left)
	}
	p.run(`location.hash = "#/data/shop"`)
	p.awaitText("#keys", markup)
	p.await("the other bucket's deletion is not shown", time.Minute, `!document.querySelector(".deletion")`)
	p.confirmDeletion("shop")
	p.awaitText(".deletion[data-status=done]", "1 key deleted")
	p.pressToClose("[data-op=dismiss]")
	mustSend(t, http.MethodGet, n1.Admin, "/v1/buckets/shop", "", http.StatusNotFound)

	p.click(`nav a[href="#/"]`)
	p.awaitText("#resources", "1 Redis")
	p.press(`button[aria-label="Compact n1"]`)
	p.awaitText("#resources", "skipped")

	const hotKey = "<b>hot</b>"
	redis(slices.Repeat([]string{"GET " + hotKey}, 2000)...) // one request in 64 is sampled
	p.click(`a[href="#/load"]`)
	p.awaitText("#hotkeys", hotKey)
	p.awaitText("#slowlog", hotKey)
	p.awaitText("#redis", "connected 1")
	p.press("#log-level [data-op=warn]")
	p.awaitText("#log-level [aria-pressed=true]", "warn")
	p.do(chromedp.EmulateViewport(390, 900))
	p.await("the page fits a phone", 20*time.Second, `document.documentElement.scrollWidth <= 390`)
	p.await("no address in the slow log is broken across lines", 20*time.Second,
		`Math.max(...[...document.querySelectorAll("#slowlog .address")].map((e) => e.getClientRects().length)) === 1`)
	p.checkBrowserLog(home)
}

// dialRedis connects to a Redis port. The returned function sends inline commands, and returns the last line of
// their replies. It fails the test if a reply is an error.
func dialRedis(t *testing.T, address string) func(commands ...string) string {
	t.Helper()
	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	replies := bufio.NewScanner(conn)
	return func(commands ...string) (last string) {
		t.Helper()
		conn.SetDeadline(time.Now().Add(time.Minute))
		_, err := io.WriteString(conn, strings.Join(commands, "\r\n")+"\r\nPING\r\n")
		for err == nil && replies.Scan() && !strings.HasPrefix(replies.Text(), "-") {
			if replies.Text() == "+PONG" {
				return last
			}
			last = replies.Text()
		}
		t.Fatalf("%.50s: reply %q, %v, %v", commands[0], replies.Text(), err, replies.Err())
		return ""
	}
}

func skipWithoutBrowser(t *testing.T) {
	t.Helper()
	if !slices.ContainsFunc(browsers, func(name string) bool { _, err := exec.LookPath(name); return err == nil }) {
		t.Skip("THE CONSOLE IS NOT TESTED: no browser is installed; on Debian: apt-get install chromium")
	}
}

// devCluster is a cluster under starling dev. The console can kill and start nodes only in such a cluster.
type devCluster struct {
	t    *testing.T
	plan devcluster.Plan
	dir  string
}

func startDevCluster(t *testing.T, nodes int) *devCluster {
	t.Helper()
	base, dir := clustertest.FreePortBase(t, nodes), t.TempDir()
	cmd := exec.Command(clustertest.Binary, "dev", "--nodes="+strconv.Itoa(nodes), "--port-base="+strconv.Itoa(base), "--dir="+dir)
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
		all, err := devcontrol.Send(t.Context(), devcluster.SocketPath(base), devcontrol.OpStatus, "")
		return err == nil && !slices.ContainsFunc(all, func(s devcontrol.Status) bool { return s.State != "ready" })
	})
	return &devCluster{t, devcluster.Plan{Nodes: nodes, PortBase: base}, dir}
}

func (c *devCluster) consoleURL() string { return "http://" + c.plan.Node(1).Admin + "/" }

// put writes a value through the node with the given number. It sends no causal context, so a second put
// creates a sibling.
func (c *devCluster) put(node int, key, value string) {
	c.t.Helper()
	mustSend(c.t, http.MethodPut, c.plan.Node(node).Listen, "/v1/kv/"+key, value, http.StatusNoContent)
}

func (c *devCluster) get(node int, key string) string {
	c.t.Helper()
	return mustSend(c.t, http.MethodGet, c.plan.Node(node).Listen, "/v1/kv/"+key, "", http.StatusOK)
}

// console is a browser tab that shows the web console.
type console struct {
	t        *testing.T
	tab      context.Context
	problems []string // errors and warnings in the browser's log
	requests []string // URLs that the page has requested
	watching chan struct{}
}

func openConsole(t *testing.T, address string) *console {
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
	p.do(chromedp.EmulateViewport(1200, 900), chromedp.Navigate(address))
	return p
}

func (p *console) do(steps ...chromedp.Action[chromedp.Void]) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.tab, time.Minute)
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

// press is like click, but finds and activates the element atomically. It suits elements that move while the page loads.
func (p *console) press(selector string) {
	p.t.Helper()
	p.await(selector, time.Minute, fmt.Sprintf("((element) => element && (element.click(), true))(document.querySelector(%q))", selector))
}

// run executes JavaScript statements in the page.
func (p *console) run(statements string) {
	p.t.Helper()
	if _, err := chromedp.Run(p.tab, chromedp.Evaluate[bool]("{"+statements+"}; true")); err != nil {
		p.t.Fatal(err)
	}
}

// confirmDeletion presses the delete button of the Data page, and checks that only the bucket's whole name confirms it.
func (p *console) confirmDeletion(bucket string) {
	p.t.Helper()
	p.press("[data-op=delete]:enabled")
	p.awaitText("dialog[open]", bucket)
	p.do(chromedp.SendKeys(chromedp.CSS("dialog input"), bucket[:1]))
	p.await("a part of the name does not confirm", 20*time.Second, `document.querySelector("dialog .danger").disabled`)
	p.do(chromedp.SendKeys(chromedp.CSS("dialog input"), bucket[1:]))
	p.press("dialog .danger:enabled")
}

// awaitText waits until the first element that matches a CSS selector contains the text.
func (p *console) awaitText(selector, text string) {
	p.t.Helper()
	p.await(selector+" shows "+text, time.Minute, fmt.Sprintf("document.querySelector(%q)?.textContent.includes(%q)", selector, text))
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
	}{{"light", "light", 1200}, {"dark", "dark", 1200}, {"phone", "light", 390}} {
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
	for _, address := range p.requests {
		if !strings.HasPrefix(address, home) {
			p.t.Errorf("the page requested the foreign URL %s", address)
		} else if first, _, _ := strings.Cut(address[len(home):], "/"); first != "" && first != "console" && first != "v1" {
			p.t.Errorf("the page requested %s, which is not under /v1", address)
		}
	}
}
