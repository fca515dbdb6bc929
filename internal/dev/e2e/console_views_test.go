//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/browser"
	"github.com/chromedp/chromedp"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestConsoleViews checks that values and their differences can be seen whole, and that the address restores each view. Its
// steps share one node and one browser, which are slow to start.
func TestConsoleViews(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t, 1)
	p := openConsole(t, c.consoleURL())
	checkWholeValues(c, p)
	checkLongSiblings(c, p)
	checkAlignment(p)
	checkAddresses(c, p)
	checkOddAddresses(c, p)
	checkIndexes(c, p)
	checkDataCommands(c, p)
	checkRemedyCommands(p)
	checkProgress(p)
	checkConsoleCommand(c, p)
	checkInvalidToken(c, p)
}

// reload loads the current address again, as a new page.
func (p *console) reload() {
	p.t.Helper()
	p.do(chromedp.Reload())
}

// expectDownload presses a button, and checks the file that the browser saves.
func (p *console) expectDownload(selector, file, want string) {
	p.t.Helper()
	dir := p.t.TempDir()
	behavior := browser.SetDownloadBehaviorParams{Behavior: "allow", DownloadPath: dir}
	if _, err := chromedp.Call(p.tab, browser.SetDownloadBehavior, behavior); err != nil {
		p.t.Fatal(err)
	}
	p.click(selector)
	clustertest.Await(p.t, "the browser has saved the whole of "+file, func() bool {
		got, err := os.ReadFile(filepath.Join(dir, file))
		return err == nil && string(got) == want
	})
}

func checkWholeValues(c *devCluster, p *console) {
	text := strings.Repeat("ab€", 30_000) + "the end"
	c.put(1, "files/text.txt", text)
	p.open("#/key/files/text.txt")
	p.awaitText("#contents", "the first 2.0 kB of 150 kB")
	p.expectDownload("#contents [data-op=download]", "text.txt", text)
	p.press("#contents [data-op=show-all]")
	p.press("[data-op=last-part]")
	p.reload()
	p.awaitText(".whole pre", "the end")
	p.press("[data-op=previous-part]")
	p.awaitText(".whole", "Bytes 100,001–150,000 of 150,007")
	p.screenshot("whole")

	binary := strings.Repeat("\x00\xff\r\n", 1<<20) // the largest value
	c.put(1, "files/binary.bin", binary)
	p.open("#/key/files/binary.bin")
	p.awaitText("#contents", "binary, the first 250 B")
	p.expectDownload("#contents [data-op=download]", "binary.bin", binary)

	c.post("/v1/hash/files/hash", fmt.Sprintf(`{"set":{"f":"%s last"}}`, strings.Repeat("x", 1000)))
	p.open("#/key/files/hash")
	p.press(".items [data-op=show-all]")
	p.awaitText(".items .whole", "x last")
}

// awaitMarks waits until the marked differences, row by row, are exactly these.
func (p *console) awaitMarks(want string) {
	p.t.Helper()
	p.await("the marks are "+want, time.Minute,
		fmt.Sprintf(`[...document.querySelectorAll("mark")].map((m) => m.textContent).join() === %q`, want))
}

func checkLongSiblings(c *devCluster, p *console) {
	words, word, lines := strings.Repeat("some words ", 600), strings.Repeat("x", 6000), strings.Repeat("a line\n", 40_000)
	for key, conflict := range map[string]struct{ older, newer, marks string }{
		"words": {"red " + words + "milk", "blue " + words + "tea", "blue,tea,red,milk"},
		"word":  {"1" + word + "2", "3" + word + "4", "3,4,1,2"},
		"lines": {lines + "milk\n" + lines, lines + "tea\n" + lines, "tea,milk"},
	} {
		c.put(1, "long/"+key, conflict.older)
		c.put(1, "long/"+key, conflict.newer)
		for _, page := range []string{"key", "siblings"} { // both show the newer value first
			p.open("#/" + page + "/long/" + key)
			p.awaitMarks(conflict.marks)
		}
		p.screenshot("differences-" + key)
	}

	c.put(1, "long/far", "red\n"+lines+"milk")
	c.put(1, "long/far", "tan\n"+lines+"eggs")
	p.open("#/siblings/long/far")
	p.awaitMarks("tan,red")
	p.press("[data-op=next-differences]")
	p.reload()
	p.awaitMarks("eggs,milk")
	p.expectDownload("th:last-child [data-op=download]", "far.value2", "red\n"+lines+"milk")
}

// checkAlignment compares the alignment of random sequences with the textbook algorithm for a longest common subsequence.
func checkAlignment(p *console) {
	p.run(`import("/console/diff.js").then(({ alignSequences }) => {
		let seed = 1;
		const random = (n) => (seed = seed * 48271 % 2147483647) % n;
		for (let trial = 0; trial < 3000; trial++) {
			const [a, b] = [0, 1].map(() => Array.from({ length: random(12) }, () => "abc"[random(3)]));
			const longest = a.reduce((row, x) => b.reduce((next, y, j) => [...next, x === y ? row[j] + 1 : Math.max(row[j + 1], next[j])], [0]),
				Array(b.length + 1).fill(0)).at(-1);
			const blocks = alignSequences([a, b], 24);
			const join = (some, k) => some.flatMap((block) => block.parts[k]).join("");
			const same = blocks.filter((block) => block.same);
			if (join(blocks, 0) !== a.join("") || join(blocks, 1) !== b.join("") || join(same, 0) !== join(same, 1) ||
				join(same, 0).length !== longest) return "wrong for " + a + " and " + b;
		}
		return "all aligned";
	}).then((result) => { document.getElementById("toast").textContent = result; })`)
	p.awaitText("#toast", "all aligned")
}

func checkAddresses(c *devCluster, p *console) {
	puts := make([]string, 0, 170)
	for i := range 170 {
		puts = append(puts, fmt.Sprintf(`{"put":"users/u%03d","value":"v"}`, i))
	}
	c.post("/v1/batch", `{"requests":[`+strings.Join(puts, ",")+`]}`)
	p.open("#/data/users")
	for _, shown := range []string{"1–50", "51–100"} {
		p.awaitText("#keys .paging", shown)
		p.run(`scrollTo(0, document.body.scrollHeight)`)
		p.press("#keys [data-op=next]:enabled")
	}
	p.awaitText("#keys .paging", "101–150")
	p.await("the first row is in view", time.Minute, `document.querySelector("#keys tbody").getBoundingClientRect().top > 0`)
	p.reload()
	p.awaitText("#keys tbody th", "u100")
	p.run(`scrollTo(0, 700)`)
	p.press(`a[href="#/key/users/u130"]`)
	p.awaitText("#contents", "no TTL")
	p.run(`history.back()`)
	p.await("the list is where it was", time.Minute, `document.querySelector("#keys tbody th")?.textContent === "u100" && scrollY === 700`)
	p.run(`history.back()`)
	p.awaitText("#keys tbody th", "u050")
	p.press("#keys [data-op=previous]:enabled")
	p.awaitText("#keys tbody th", "u000")
	p.run(`history.back(); sessionStorage.clear()`) // like a link from another user
	p.awaitText("#keys tbody th", "u050")
	p.awaitText("#keys [data-op=previous]", "First")

	p.open("#/load")
	p.await("a node can be chosen", time.Minute,
		`((e) => e && (e.value = "n1", e.dispatchEvent(new Event("change"))))(document.querySelector(".pick select"))`)
	p.reload()
	p.await("n1 is chosen", time.Minute, `document.querySelector(".pick select")?.value === "n1"`)
	p.open("#/healing")
	p.press("#repair-log [data-op=hints]")
	p.reload()
	p.awaitText("#repair-log [aria-pressed=true]", "Hint delivery")
	p.press(".skip")
	p.await("the link only moves the focus", time.Minute, `document.activeElement.id === "main" && location.hash === "#/healing?kind=hints"`)
}

func checkOddAddresses(c *devCluster, p *console) {
	p.open("#/constructor")
	p.awaitText("h1", "No such page")
	c.put(1, "odd/%20a%20b%20", "v")
	c.put(1, "odd/"+strings.Repeat("long", 225)+"end", "v")
	p.open("#/data/odd")
	p.awaitText("#keys", `\x20a b\x20`)
	p.awaitText("#keys", "longend")
	p.await("the long key leaves room for the other columns", time.Minute,
		`document.querySelector("#keys tbody th").offsetWidth < 0.7 * document.querySelector("#keys table").offsetWidth`)
	p.screenshot("odd-keys")
	p.press("#keys tbody a")
	p.await("the key can be typed as it is shown", time.Minute, `document.querySelector("input[name=key]")?.value === "odd/\\x20a b\\x20"`)
}

func checkIndexes(c *devCluster, p *console) {
	puts := make([]string, 0, 120)
	for i := range 120 { // the numbers have more digits than JavaScript can hold, and fall as the keys rise
		document := fmt.Sprintf(`{"id":%d,"email":"<b>a+%d</b>"}`, 9007199254741199-i, i)
		puts = append(puts, fmt.Sprintf(`{"put":"people~tag/{acme}/p%03d","value":%q}`, i, document))
	}
	c.post("/v1/batch", `{"requests":[`+strings.Join(puts, ",")+`]}`)
	admin := c.plan.Node(1).Admin
	mustSend(c.t, http.MethodPut, admin, "/v1/buckets/people~tag/indexes/id", `{"json":"/id","type":"number"}`, http.StatusOK)
	mustSend(c.t, http.MethodPut, admin, "/v1/buckets/people~tag/indexes/email", `{"json":"/email","per_group":true}`, http.StatusOK)
	p.open("#/data/people~tag")
	p.press("#indexes [data-row=id] [data-op=query]:enabled")
	p.replaceText(".query [name=start]", "", "9007199254741090")
	p.press(".query .main")
	p.awaitText("#keys tbody tr", "{acme}/p109")
	p.press("#keys [data-op=next]:enabled")
	p.reload()
	p.awaitText("#keys tbody tr", "{acme}/p059"+"9007199254741140")
	p.await("a query offers no deletion", time.Minute, `!document.querySelector("[data-op=delete]").checkVisibility()`)

	p.press("#indexes [data-row=email] [data-op=query]:enabled")
	p.awaitText("#keys", "Enter a key group")
	p.replaceText(".query [name=group]", "", "acme")
	p.replaceText(".query [name=equals]", "", "<b>a+7</b>")
	p.press(".query .main")
	p.awaitText("#keys tbody", "{acme}/p007"+"<b>a+7</b>")
	p.awaitText("#keys .paging", "1–1 of 1")
	p.screenshot("query")
}

// checkProgress edits the node's responses, because a small cluster finishes a build or a rebuild between two polls.
func checkProgress(p *console) {
	p.open("#/data/people~tag")
	p.run(`const send = fetch; window.fetch = async (path, options) => {
		const body = await (await send(path, options)).json();
		if (path.endsWith("/indexes")) Object.assign(body.indexes[0], { ready: false, progress: 0.425 });
		if (path === "/v1/nodes") body.nodes[0].repairs.standing.rebuild = { copied: 4000, left: 6000, seconds_left: 180 };
		return Response.json(body);
	}`)
	p.awaitText("#indexes", "building, 42%")
	p.screenshot("index-build")
	p.open("#/")
	p.awaitText("#rebuild", "n1 has copied 4,000 of about 10,000 records, about 3 min left")
	p.screenshot("rebuild")
}

// checkInvalidToken turns authentication on.
func checkInvalidToken(c *devCluster, p *console) {
	secret := filepath.Join(c.dir, "secret")
	cmd := exec.Command(clustertest.Binary, "access", "close", "--endpoint", c.plan.Node(1).Listen, "--secret-file", secret)
	if out, err := cmd.CombinedOutput(); err != nil {
		c.t.Fatalf("%v: %s", err, out)
	}
	p.do(chromedp.Navigate(c.consoleURL()))
	p.awaitText("h1", "requires authentication")
	p.do(chromedp.SendKeys(chromedp.CSS("input[name=token]"), "жетон\n"))
	p.awaitText(".login .hint", "only ASCII")
	p.reload()
	p.awaitText("h1", "requires authentication")
}

// checkConsoleCommand opens a view of "starling console" in a second tab.
func checkConsoleCommand(c *devCluster, p *console) {
	log := filepath.Join(c.t.TempDir(), "console.log")
	cmd := exec.Command(clustertest.Binary, "console", "--no-browser", "--endpoint", c.plan.Node(1).Listen)
	proxy, err := devcluster.StartProcess(cmd, log, nil)
	if err != nil {
		c.t.Fatal(err)
	}
	defer proxy.Wait()
	defer proxy.Signal(os.Interrupt)
	var link []string
	clustertest.Await(c.t, "the command prints its address", func() bool {
		link = regexp.MustCompile(`(http://\S+/)#token=\S+`).FindStringSubmatch(strings.Join(proxy.LogTail(10), "\n"))
		return link != nil
	})
	p.do(chromedp.Navigate(link[1]))
	p.awaitText("h1", "Open the console’s full address")
	p.run(fmt.Sprintf("location.href = %q", link[0]))
	p.awaitText("#foot", "Reported by n1")

	tab, closeTab := chromedp.NewContext(p.tab)
	defer closeTab()
	if _, err := chromedp.Run(tab, chromedp.Navigate(link[1]+"#/data/users")); err != nil {
		c.t.Fatal(err)
	}
	second := &console{t: c.t, tab: tab}
	second.awaitText("#keys", "u000")
}
