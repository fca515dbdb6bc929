package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"time"
)

const (
	rowTimeout     = 2 * time.Hour    // maximum duration of one row
	interruptGrace = 30 * time.Second // time that an interrupted command gets to stop its nodes
)

// runRow runs the short or the full command of a row, and copies its output to out.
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

// checkTestsRan returns an error unless the output shows a test for every alternative of the command's -run patterns.
// go test succeeds when -run matches nothing, so a renamed test would silently drop out of its row.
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

// transcript collects a command's output and records when it began. The time before that is spent compiling,
// and must not count toward the estimated duration of a full run.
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
