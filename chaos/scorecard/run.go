package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	rowTimeout     = 2 * time.Hour    // maximum duration of one scorecard test
	interruptGrace = 30 * time.Second // time that an interrupted command gets to stop its nodes
)

// runRow runs the short or the full-length command of one scorecard test, and copies its output to out.
func runRow(ctx context.Context, r row, full bool, out io.Writer) result {
	res := result{row: r, command: r.short, partial: r.full != ""}
	if full && res.partial {
		res.command, res.partial = r.full, false
	}
	_, _ = fmt.Fprintf(out, "row %d: %s\n", r.number, res.command)
	ctx, cancel := context.WithTimeout(ctx, rowTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "sh", "-c", res.command) //nolint:gosec // the commands are constants of this package
	// Signal the whole process group, so that the interrupt reaches the test and not only the shell.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGINT) }
	cmd.WaitDelay = interruptGrace
	var output transcript
	cmd.Stdout = io.MultiWriter(out, &output)
	cmd.Stderr = cmd.Stdout
	res.err = cmd.Run()
	if ctx.Err() != nil {
		res.err = fmt.Errorf("timed out after %v", rowTimeout)
	}
	res.output = output.text.String()
	if res.err == nil {
		res.err = checkTestsRan(res.command, res.output)
	}
	if !output.firstWrite.IsZero() {
		res.took = time.Since(output.firstWrite)
	}
	return res
}

// runFlag matches the -run flag in a command that goTestMatching has built. The first group is empty unless the
// pattern lists complete test names.
var runFlag = regexp.MustCompile(`-run '(\^\()?(.+?)(?:\)\$)?'`)

// checkTestsRan returns an error unless the output shows a test for every alternative of the command's -run
// patterns. go test succeeds when -run matches nothing, so a renamed test would otherwise silently stop being
// run.
func checkTestsRan(command, output string) error {
	for _, match := range runFlag.FindAllStringSubmatch(command, -1) {
		for name := range strings.SplitSeq(match[2], "|") {
			pattern := `\w*` + regexp.QuoteMeta(name)
			if match[1] != "" {
				pattern = regexp.QuoteMeta(name) + "$"
			}
			if !regexp.MustCompile(`(?m)^=== RUN +` + pattern).MatchString(output) {
				return fmt.Errorf("%s did not run: update the row's command", name)
			}
		}
	}
	if strings.Contains(output, "no tests to run") || strings.Contains(output, "[no test files]") {
		return errors.New("a -run pattern matches no test: update the row's command")
	}
	return nil
}

// transcript collects a command's output and records when the first output arrived. The time before that is
// spent compiling, and must not count toward the estimated duration of a full run.
type transcript struct {
	text       bytes.Buffer
	firstWrite time.Time
}

func (t *transcript) Write(p []byte) (int, error) {
	if t.firstWrite.IsZero() {
		t.firstWrite = time.Now()
	}
	return t.text.Write(p)
}

// result is the outcome of running the command of one scorecard row.
type result struct {
	row     row
	command string
	partial bool // whether only a shortened version of the test ran
	output  string
	err     error
	took    time.Duration
	commit  string
}

// reportedLines returns the distinct texts that follow a prefix such as "figure:" in the output, joined by
// semicolons.
func (r result) reportedLines(prefix string) string {
	var texts []string
	for _, m := range regexp.MustCompile(`\b`+prefix+`: (.+)`).FindAllStringSubmatch(r.output, -1) {
		if text := strings.TrimSpace(m[1]); !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return strings.Join(texts, "; ")
}

// hasFailed reports whether the command failed, or printed neither a measurement nor a reason for skipping.
func (r result) hasFailed() bool {
	return r.err != nil || r.reportedLines("figure") == "" && r.reportedLines("skipped") == ""
}

func (r result) formatVerdict() string {
	missed, skipped := r.reportedLines("missed"), r.reportedLines("skipped")
	switch {
	case r.err != nil:
		return "**failed**: " + truncateCause(r.failureCause())
	case r.hasFailed():
		return "**failed**: the command reported no figure"
	case r.reportedLines("figure") == "":
		return "not run: " + skipped
	}
	verdict := "reached"
	switch {
	case missed != "":
		verdict = "**missed**: " + missed
	case skipped != "" || r.partial:
		verdict = "held so far"
	}
	if skipped != "" {
		verdict += "; left out: " + skipped
	}
	if r.partial {
		whole := time.Duration(float64(r.took) * r.row.fullFactor)
		return fmt.Sprintf("%s; a short run of %s, the whole would take about %s", verdict, formatDuration(r.took), formatDuration(whole))
	}
	return fmt.Sprintf("%s; a full run of %s", verdict, formatDuration(r.took))
}

// failureCause returns the output lines that the command marked with "broken:". If there are none, it returns
// the last output line that is not a status line of go test or make.
func (r result) failureCause() string {
	if broken := r.reportedLines("broken"); broken != "" {
		return broken
	}
	bookkeeping := regexp.MustCompile(`^(FAIL|PASS|ok\s|=== |--- |exit status|make|$)|\b(figure|missed|skipped): `)
	for _, line := range slices.Backward(strings.Split(r.output, "\n")) {
		if line = strings.TrimSpace(line); !bookkeeping.MatchString(line) {
			return fmt.Sprintf("%s (%v)", line, r.err)
		}
	}
	return r.err.Error()
}

// truncateCause shortens the description of a failure so that it fits in a table cell.
func truncateCause(text string) string {
	const most = 300
	if runes := []rune(text); len(runes) > most {
		return string(runes[:most]) + "…"
	}
	return text
}

func formatDuration(d time.Duration) string {
	switch {
	case d < 2*time.Minute:
		return fmt.Sprintf("%.0f s", max(d.Seconds(), 1))
	case d < 2*time.Hour:
		return fmt.Sprintf("%.0f min", d.Minutes())
	}
	return fmt.Sprintf("%.0f h", d.Hours())
}

func (r result) formatLine() string {
	return tableLine(r.row, r.command, r.reportedLines("figure"), r.commit, r.formatVerdict())
}
