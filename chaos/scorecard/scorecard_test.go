package main

import (
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

func TestRowsAreComplete(t *testing.T) {
	all := allRows()
	if len(all) != 43 {
		t.Errorf("%d rows, want 43", len(all))
	}
	for i, r := range all {
		if r.number != i+1 || r.promise == "" || r.short == "" || len(r.headline) == 0 {
			t.Errorf("position %d holds the incomplete or misnumbered row %+v", i+1, r)
		}
		for _, pattern := range append([]string{r.goals}, r.headline...) {
			if _, err := regexp.Compile(pattern); err != nil {
				t.Errorf("row %d: %v", r.number, err)
			}
		}
	}
}

func TestPageHasEveryRow(t *testing.T) {
	text, err := os.ReadFile("../README.md")
	if err != nil {
		t.Fatal(err)
	}
	if again, err := rewriteTable(string(text), allRows(), nil); err != nil || again != string(text) {
		t.Errorf("the table is not as the tool writes it (%v): run go run ./chaos/scorecard", err)
	}
}

func TestChoose(t *testing.T) {
	if list, err := selectRows(allRows(), "5, 3, 5"); err != nil || len(list) != 2 || list[0].number != 5 || list[1].number != 3 {
		t.Errorf("5, 3: %v, %v", list, err)
	}
	for _, bad := range []string{"0", "1000", "3,", "3-5"} {
		if _, err := selectRows(allRows(), bad); err == nil {
			t.Errorf("%q was accepted", bad)
		}
	}
}

func TestVerdicts(t *testing.T) {
	exit := errors.New("exit status 1")
	for _, c := range []struct {
		result result
		failed bool
		want   string
	}{
		{result{output: "a_test.go:7: figure: 0 of 9 lost\n"}, false, "reached"},
		{result{output: "figure: 0 of 9 lost", partial: true}, false, "held so far"},
		{result{output: "figure: 0 of 9 lost\nmissed: too slow\nmissed: too big\n"}, false, "**missed**: too slow (and 1 more)"},
		{result{output: "figure: 0 of 9 lost\nmissed: too slow\nmissed: too big\n", row: row{goals: "big"}}, false, "**missed**: too big"},
		{result{output: "figure: 0 of 9 lost\nmissed: too slow\n", row: row{goals: noGoals}}, false, "reached"},
		{result{output: "figure: 0 of 9 lost\nskipped: xfs\n"}, false, "held so far; left out: xfs"},
		{result{output: "skipped: needs root\n"}, false, "not run: needs root"},
		{result{output: "configure: 0 of 9 lost\nPASS\n"}, true, "**failed**: the command reported no figure that matches `of [1-9]`"},
		{result{output: "figure: 0 of 0 lost\nskipped: xfs\n"}, true, "**failed**: the command reported no figure that matches `of [1-9]`"},
		{result{output: "broken: k lost\nbye\n", err: exit}, true, "**failed**: k lost"},
		{result{output: "  k lost\nfigure: 1\n--- FAIL: X\nFAIL\n", err: exit}, true, "**failed**: k lost (exit status 1)"},
	} {
		c.result.row.headline = []string{"of [1-9]"}
		if got := c.result.formatVerdict(); got != c.want || c.result.hasFailed() != c.failed {
			t.Errorf("%q: %q, failed %v; want %q, %v", c.result.output, got, c.result.hasFailed(), c.want, c.failed)
		}
	}
}

// newRunner returns a runner for the given rows, whose page has the given lines in its table.
func newRunner(t *testing.T, table string, all ...row) runner {
	t.Helper()
	dir := t.TempDir()
	r := runner{all: all, page: filepath.Join(dir, "README.md"), logDir: dir, size: "full", jobs: 2, firstPort: 5000, out: io.Discard}
	if err := os.WriteFile(r.page, []byte("top\n"+startMarker+table+endMarker+"end\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	return r
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestRunRewritesItsOwnLine(t *testing.T) {
	r := newRunner(t, "| old promise | a \\| b | kept | c1 |  | `make chaos ROW=1` |\n| p | old | old | c1 |  | `make chaos ROW=2` |\n",
		row{number: 1, promise: "p", short: "false"},
		row{number: 2, promise: "p", short: "false", full: "echo 'figure: a|b; detail'; echo figure: c >&2", headline: []string{firstClause}},
		row{number: 3, promise: "p"})
	err := r.runRows(t.Context(), "2")
	want := "top\n" + startMarker + "\n" + tableHeader + "| p | a \\| b | kept | c1 |  | `make chaos ROW=1` |\n" +
		"| p | a\\|b, c | reached | unknown |  | `make chaos ROW=2` |\n| p |  | never ran |  |  | `make chaos ROW=3` |\n\n" +
		endMarker + "end\n"
	if got := readFile(t, r.page); err != nil || got != want {
		t.Errorf("%v\n%s\nwant\n%s", err, got, want)
	}
	if output := readFile(t, filepath.Join(r.logDir, "2.log")); !strings.Contains(output, "\nfigure: a|b; detail\n") {
		t.Errorf("the log lacks the details: %q", output)
	}
	r.size = "short"
	if err := r.runRows(t.Context(), "2"); err == nil || !strings.Contains(readFile(t, r.page), "**failed**: exit status 1") {
		t.Errorf("a command that fails: %v\n%s", err, readFile(t, r.page))
	}
	if _, err := rewriteTable("no table", r.all, nil); err == nil {
		t.Error("a page without markers was accepted")
	}
}

func TestShortRunKeepsAFullResult(t *testing.T) {
	const older = "reached at c1: old"
	for _, c := range []struct{ earlier, size, command, want string }{
		{"reached | c1 | ", "short", "true", "held so far | unknown | " + older},
		{"reached | c1 | ", "short", "echo missed: slow", "**missed** in a short run: slow | unknown | " + older},
		{"reached | c1 | ", "full", "echo skipped: needs root", "not run: needs root | unknown | " + older},
		{"**missed**: big | c1 | ", "short", "true", "held so far | unknown | **missed**: big at c1: old"},
		{"reached | c1 | ", "full", "echo missed: slow", "**missed**: slow | unknown | "},
		{"held so far | c2 | " + older, "short", "true", "held so far | unknown | " + older},
		{"held so far | c2 | " + older, "full", "true", "reached | unknown | "},
		{"**missed** in a short run: slow | c1 | ", "short", "true", "held so far | unknown | "},
	} {
		r := newRunner(t, "| p | old | "+c.earlier+" | `make chaos ROW=1` |\n",
			row{number: 1, promise: "p", short: c.command, full: c.command})
		r.size = c.size
		if err := r.runRows(t.Context(), "1"); err != nil || !strings.Contains(readFile(t, r.page), "| "+c.want+" | `make") {
			t.Errorf("%+v: %v\n%s", c, err, readFile(t, r.page))
		}
	}
}

// Rows 2 and 3 meet at a named pipe, so they finish only if they run side by side. Row 1 needs a quiet machine,
// and succeeds only if their results are already in the table.
func TestQuietRowsRunAlone(t *testing.T) {
	r, pipe := newRunner(t, ""), filepath.Join(t.TempDir(), "pipe")
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	r.all = []row{
		{number: 1, promise: "p", short: "test $(grep -c reached " + r.page + ") = 2", quiet: true},
		{number: 2, promise: "p", short: "echo $CHAOS_PORTS >" + pipe},
		{number: 3, promise: "p", short: "test $(($(cat " + pipe + ") + CHAOS_PORTS)) = 11000"},
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := r.runRows(ctx, "all"); err != nil {
		t.Error(err)
	}
}

func TestConcurrentUpdatesAreAllKept(t *testing.T) {
	r := newRunner(t, "", allRows()...)
	var running sync.WaitGroup
	for _, w := range r.all {
		running.Go(func() {
			if err := updateTable(r.page, r.all, map[int]resultCells{w.number: {verdict: "reached"}}); err != nil {
				t.Error(err)
			}
		})
	}
	running.Wait()
	if page := readFile(t, r.page); strings.Count(page, "| reached |") != len(r.all) {
		t.Errorf("results are missing:\n%s", page)
	}
}

func TestResultsNameTheirCommit(t *testing.T) {
	if _, err := exec.LookPath("git"); err != nil {
		t.Skip("git is missing")
	}
	dir := t.TempDir()
	for _, step := range []struct{ command, want string }{
		{"mkdir chaos && touch code.go chaos/README.md", `^unknown$`},
		{"git init && git add . && git -c user.name=a -c user.email=a@example.com commit --no-gpg-sign -m a", `^[0-9a-f]{8}$`},
		{"echo result >chaos/README.md", `^[0-9a-f]{8}$`},
		{"echo change >code.go", `^[0-9a-f]{8} with changes$`},
	} {
		cmd := exec.CommandContext(t.Context(), "sh", "-c", step.command)
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", step.command, err, out)
		}
		if got := describeCommit(t.Context(), filepath.Join(dir, "chaos", "README.md")); !regexp.MustCompile(step.want).MatchString(got) {
			t.Errorf("after %s: %q, want %s", step.command, got, step.want)
		}
	}
}
