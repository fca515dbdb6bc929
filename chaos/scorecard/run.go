package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	rowTimeout     = 3 * time.Hour    // maximum duration of one scorecard test
	interruptGrace = 30 * time.Second // time that an interrupted command gets to stop its nodes
)

// runRow runs the short or the full-length command of one scorecard test, and copies its output to out. The
// command's nodes use ports from firstPort upward.
func runRow(ctx context.Context, r row, full bool, firstPort int, out io.Writer) result {
	res := result{row: r, command: r.short, partial: r.full != ""}
	if full && res.partial {
		res.command, res.partial = r.full, false
	}
	_, _ = fmt.Fprintf(out, "row %d: %s\n", r.number, res.command)
	ctx, cancel := context.WithTimeout(ctx, rowTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "sh", "-c", res.command) //nolint:gosec // the commands are constants of this package
	cmd.Env = append(cmd.Environ(), fmt.Sprintf("%s=%d", portsVariable, firstPort))
	// Signal the whole process group, so that the interrupt reaches the test and not only the shell.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGINT) }
	cmd.WaitDelay = interruptGrace
	var output bytes.Buffer
	cmd.Stdout = io.MultiWriter(out, &output)
	cmd.Stderr = cmd.Stdout
	res.err = cmd.Run()
	if ctx.Err() != nil {
		res.err = fmt.Errorf("timed out after %v", rowTimeout)
	}
	res.output = output.String()
	if res.err == nil {
		res.err = checkTestsRan(res.command, res.output)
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

// result is the outcome of running the command of one scorecard row.
type result struct {
	row     row
	command string
	partial bool // whether only a shortened version of the test ran
	output  string
	err     error
}

// reportedLines returns the distinct texts that follow a prefix such as "figure:" in the output.
func (r result) reportedLines(prefix string) (texts []string) {
	for _, m := range regexp.MustCompile(`\b`+prefix+`: (.+)`).FindAllStringSubmatch(r.output, -1) {
		if text := strings.TrimSpace(m[1]); !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return texts
}

// extractHeadline returns the parts of the reported figures that the row selects for the table. It returns an
// error if one of them is missing.
func (r result) extractHeadline() (headline string, err error) {
	figures := strings.Join(r.reportedLines("figure"), "\n")
	var parts []string
	for _, pattern := range r.row.headline {
		found := regexp.MustCompile(pattern).FindAllString(figures, -1)
		if found == nil {
			err = fmt.Errorf("the command reported no figure that matches `%s`", pattern)
		}
		parts = append(parts, found...)
	}
	return strings.Join(parts, ", "), err
}

// missedGoals returns the reported misses that concern the row's promise.
func (r result) missedGoals() []string {
	goals := regexp.MustCompile(r.row.goals)
	return slices.DeleteFunc(r.reportedLines("missed"), func(text string) bool { return !goals.MatchString(text) })
}

const (
	reachedVerdict = "reached"
	missedVerdict  = "**missed**: "
	failedVerdict  = "**failed**: "
)

func (r result) hasFailed() bool { return strings.HasPrefix(r.formatVerdict(), failedVerdict) }

func (r result) formatVerdict() string {
	missed, skipped := r.missedGoals(), r.reportedLines("skipped")
	_, incomplete := r.extractHeadline()
	switch {
	case r.err != nil:
		return failedVerdict + summarizeLines(r.failureCauses())
	case len(skipped) > 0 && len(r.reportedLines("figure")) == 0:
		return "not run: " + summarizeLines(skipped)
	case incomplete != nil:
		return failedVerdict + incomplete.Error()
	case len(missed) > 0 && r.partial:
		return "**missed** in a short run: " + summarizeLines(missed)
	case len(missed) > 0:
		return missedVerdict + summarizeLines(missed)
	case len(skipped) > 0:
		return "held so far; left out: " + summarizeLines(skipped)
	case r.partial:
		return "held so far"
	}
	return reachedVerdict
}

// failureCauses returns the output lines that the command marked with "broken:". If there are none, it returns
// the last output line that is not a status line of go test or make.
func (r result) failureCauses() []string {
	if broken := r.reportedLines("broken"); len(broken) > 0 {
		return broken
	}
	bookkeeping := regexp.MustCompile(`^(FAIL|PASS|ok\s|=== |--- |exit status|make|$)|\b(figure|missed|skipped): `)
	for _, line := range slices.Backward(strings.Split(r.output, "\n")) {
		if line = strings.TrimSpace(line); !bookkeeping.MatchString(line) {
			return []string{fmt.Sprintf("%s (%v)", line, r.err)}
		}
	}
	return []string{r.err.Error()}
}

// summarizeLines shortens a non-empty list of messages so that it fits in a table cell.
func summarizeLines(lines []string) string {
	const maxLength = 120
	text := lines[0]
	if runes := []rune(text); len(runes) > maxLength {
		text = string(runes[:maxLength]) + "…"
	}
	if len(lines) > 1 {
		text += fmt.Sprintf(" (and %d more)", len(lines)-1)
	}
	return text
}

func (r result) toCells(commit string) resultCells {
	headline, _ := r.extractHeadline() // the verdict reports the error
	return resultCells{headline: escapeCell(headline), verdict: escapeCell(r.formatVerdict()), commit: commit}
}

// describeCommit names the code in the checkout that contains the file page. Changes to that file do not count, because each
// run writes its result there.
func describeCommit(ctx context.Context, page string) string {
	runGit := func(args ...string) (string, error) {
		cmd := exec.CommandContext(ctx, "git", args...) //nolint:gosec // the arguments are constants of this package
		cmd.Dir = filepath.Dir(page)
		out, err := cmd.Output()
		return strings.TrimSpace(string(out)), err
	}
	commit, err := runGit("rev-parse", "--short=8", "HEAD")
	if err != nil {
		return "unknown"
	}
	if changes, err := runGit("status", "--porcelain", "--", ":/", ":!"+filepath.Base(page)+"*"); err != nil || changes != "" {
		return commit + " with changes"
	}
	return commit
}
