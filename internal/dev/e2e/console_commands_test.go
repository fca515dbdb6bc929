//go:build e2e

package e2e

import (
	"fmt"
	"net/url"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/setting"
)

// oddNames would be changed by a shell, by the layout of a page, or by a search for the end of a command.
var oddNames = []string{
	"two  spaces", "a, b; c: d (e) in f", "it's here, 'or' not", `$HOME "$(echo x)" * \ !`, "~", "line\nbreak \u202e", "\xff ",
}

// expectCommand copies the text of an element as a user does, pastes it into a shell, and checks the arguments that starling gets.
func (p *console) expectCommand(selector string, want ...string) {
	p.t.Helper()
	line, err := chromedp.Run(p.tab, chromedp.Evaluate[string](
		fmt.Sprintf(`getSelection().selectAllChildren(document.querySelector(%q)), getSelection().toString()`, selector)))
	if err != nil {
		p.t.Fatal(err)
	}
	cmd := exec.CommandContext(p.t.Context(), "bash", "-c", `starling() { printf '%s\0' "$@"; }; `+line)
	cmd.Dir = p.t.TempDir()
	out, err := cmd.CombinedOutput()
	if got := strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00"); err != nil || !slices.Equal(got, want) {
		p.t.Errorf("%s has the arguments %q (%v), want %q", line, got, err, want)
	}
}

// checkDataCommands uses odd buckets too, because anyone can write them into the page's address.
func checkDataCommands(c *devCluster, p *console) {
	endpoint := c.plan.Node(1).Listen
	for _, name := range oddNames {
		p.open("#/data/" + url.PathEscape(name) + "/" + url.PathEscape(name))
		p.reload()
		p.awaitText("#commands", "--prefix=")
		p.expectCommand("#commands dd:nth-of-type(2) code", "import", "--endpoint", endpoint, "--bucket="+name, "./"+name+".jsonl")
		p.expectCommand("#commands dd:nth-of-type(3) code",
			"backup", "restore", "REPO", "--endpoint", endpoint, "--deleted", "--bucket="+name, "--prefix="+name, "--dry-run")
	}
}

// checkRemedyCommands puts the doctor's remedies for oddly named nodes and zones into the responses of /nodes.
func checkRemedyCommands(p *console) {
	type remedy struct {
		text string
		args []string
	}
	remedies := []remedy{
		{setting.Find("access").SuggestRemedy("n1", "open"), []string{"access", "open"}},
		{setting.Find("zone").SuggestRemedy("in", "a"), []string{"cluster", "set", "in", "--zone=a"}},
		{"run starling link remove --local here", []string{"link", "remove", "--local"}},
		{"run starling bucket set b --policy lww (changing the policy discards siblings)", []string{"bucket", "set", "b", "--policy", "lww"}},
	}
	for _, name := range oddNames {
		remedies = append(remedies,
			remedy{setting.Find("zone").SuggestRemedy(name, name), []string{"cluster", "set", name, "--zone=" + name}},
			remedy{shell.Command("starling cluster replace %s", name, "n4") + "; or wait", []string{"cluster", "replace", name, "n4"}})
	}
	var findings strings.Builder
	for _, r := range remedies {
		fmt.Fprintf(&findings, `{ level: "WARN", text: "a finding", remedy: %q },`, r.text)
	}
	p.open("#/")
	p.run(`const send = fetch; window.fetch = async (path, options) => {
		const response = await send(path, options);
		return path === "/v1/nodes" ? Response.json({ ...await response.json(), findings: [` + findings.String() + `] }) : response;
	}`)
	p.await("the findings are shown", time.Minute, fmt.Sprintf(`document.querySelectorAll(".findings li").length >= %d`, len(remedies)))
	for i, r := range remedies {
		p.expectCommand(fmt.Sprintf(".findings li:nth-child(%d) code", i+1), r.args...)
	}
	p.reload()
}
