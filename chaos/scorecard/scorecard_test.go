package main

import (
	"errors"
	"io"
	"os"
	"strings"
	"testing"
	"time"
)

func TestRowsAreComplete(t *testing.T) {
	all := allRows()
	if len(all) != 30 {
		t.Errorf("%d rows, want 30", len(all))
	}
	for i, r := range all {
		if r.number != i+1 || r.scenario == "" || r.promise == "" {
			t.Errorf("position %d holds the incomplete or misnumbered row %+v", i+1, r)
		}
		if (r.full != "") != (r.fullFactor > 1) {
			t.Errorf("row %d: fullFactor must be above 1 exactly if the row has a full command", r.number)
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
	if list, err := selectRows(allRows(), "5, 3"); err != nil || len(list) != 2 || list[0].number != 5 || list[1].number != 3 {
		t.Errorf("5, 3: %v, %v", list, err)
	}
	for _, bad := range []string{"0", "31", "3,", "3-5"} {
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
		{result{output: "a_test.go:7: figure: 0 lost\n"}, false, "reached; a full run of 30 s"},
		{result{output: "figure: 0 lost", partial: true}, false, "held so far; a short run of 30 s, the whole would take about 25 min"},
		{result{output: "figure: 7 s\nmissed: too slow\n"}, false, "**missed**: too slow; a full run of 30 s"},
		{result{output: "figure: 0 lost\nskipped: xfs\n"}, false, "held so far; left out: xfs; a full run of 30 s"},
		{result{output: "skipped: needs root\n"}, false, "not run: needs root"},
		{result{output: "configure: yes\nPASS\n"}, true, "**failed**: the command reported no figure"},
		{result{output: "broken: k lost\nbye\n", err: exit}, true, "**failed**: k lost"},
		{result{output: "  k lost\nfigure: 1\n--- FAIL: X\nFAIL\n", err: exit}, true, "**failed**: k lost (exit status 1)"},
	} {
		c.result.took, c.result.row.fullFactor = 30*time.Second, 50
		if got := c.result.formatVerdict(); got != c.want || c.result.hasFailed() != c.failed {
			t.Errorf("%q: %q, failed %v; want %q, %v", c.result.output, got, c.result.hasFailed(), c.want, c.failed)
		}
	}
}

func TestRunRewritesItsOwnLine(t *testing.T) {
	all := []row{
		{number: 1, scenario: "t", promise: "p", short: "false"},
		{number: 2, scenario: "t", promise: "p", short: "false", full: "echo figure: a; echo figure: b | cat >&2", fullFactor: 2},
		{number: 3, scenario: "t", promise: "p"},
	}
	res := runRow(t.Context(), all[1], true, io.Discard)
	res.commit, res.took = "abc", time.Second
	const old = "| 1 | old scenario | old promise | kept |\n| 2 | t | p | old |\n"
	got, err := rewriteTable("top\n"+startMarker+old+endMarker+"end\n", all, map[int]string{2: res.formatLine()})
	want := "top\n" + startMarker + "\n" + tableHeader + "| 1 | t | p | kept |\n" +
		"| 2 | t | p | `echo figure: a; echo figure: b \\| cat >&2` | a; b | abc | reached; a full run of 1 s |\n" +
		"| 3 | t | p |  |  |  | never ran |\n\n" + endMarker + "end\n"
	if err != nil || got != want {
		t.Errorf("%v\n%s\nwant\n%s", err, got, want)
	}
	if res := runRow(t.Context(), all[1], false, io.Discard); !res.hasFailed() || !strings.Contains(res.formatVerdict(), "exit status 1") {
		t.Errorf("a command that fails: %s", res.formatVerdict())
	}
	if _, err := rewriteTable("no table", all, nil); err == nil {
		t.Error("a page without markers was accepted")
	}
}
