// Command scorecard runs rows of the reliability scorecard and writes their
// results into the table of chaos/README.md. It runs in the root of the
// repository:
//
//	make chaos ROW=25              # one row at its short size, about a minute
//	make chaos ROW=3,4,5 SIZE=full # these rows at the size that they promise
//	make chaos ROW=all
//
// A row is a shell command. Exit status 0 means that no promise was broken. The
// command reports through lines of its output that contain one of these
// prefixes; the text after the prefix goes into the table:
//
//	figure: 20 kills, 0 of 5,311 acknowledged writes lost
//	missed: p99 was 3.1 times the baseline, the goal is 2
//	broken: key k17 lost an acknowledged write (seed 4)
//	skipped: network namespaces need root
//
// A "missed" line says why a goal, such as a latency, was not reached although
// no data came to harm. A "broken" line explains an exit status other than 0;
// without one the table quotes the output. A "skipped" line names a part that
// could not run. A run without a figure proves nothing, and counts as failed.
// So does a run in which go test -run matches no test.
//
// The table has one line for each row, and a run rewrites only the lines of its
// own rows, so that results from two branches merge.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"
)

const readmePath = "chaos/README.md"

func main() {
	chosen := flag.String("rows", "", "the rows to run: 3, or 3,4,5, or all; none only adds the lines that the table lacks")
	size := flag.String("size", "short", "short, or full: the size that the row promises")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := runRows(ctx, *chosen, *size, os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "scorecard:", err)
		os.Exit(1)
	}
}

// runRows runs the chosen rows in turn, and records each as soon as it ends.
func runRows(ctx context.Context, chosen, size string, out io.Writer) error {
	if size != "short" && size != "full" {
		return fmt.Errorf("size %q: use short or full", size)
	}
	list, err := selectRows(allRows(), chosen)
	if err != nil {
		return err
	}
	if err := updateReadme(nil); err != nil {
		return err
	}
	var failed []error
	for _, r := range list {
		if r.short == "" {
			_, _ = fmt.Fprintf(out, "row %d has no command\n", r.number)
			continue
		}
		commit, err := describeCommit(ctx)
		if err != nil {
			return err
		}
		res := runRow(ctx, r, size == "full", out)
		if ctx.Err() != nil {
			return fmt.Errorf("row %d was interrupted; its line is unchanged", r.number)
		}
		res.commit = commit
		_, _ = fmt.Fprintf(out, "row %d: %s\n", r.number, res.formatVerdict())
		if err := updateReadme(map[int]string{r.number: res.formatLine()}); err != nil {
			return err
		}
		if res.hasFailed() {
			failed = append(failed, fmt.Errorf("row %d: %s", r.number, res.formatVerdict()))
		}
	}
	return errors.Join(failed...)
}

// updateReadme reads the page anew each time, because somebody may edit it during a long run.
func updateReadme(lines map[int]string) error {
	text, err := os.ReadFile(readmePath)
	if err != nil {
		return fmt.Errorf("%w: run the scorecard in the root of the repository", err)
	}
	changed, err := rewriteTable(string(text), allRows(), lines)
	if err != nil {
		return fmt.Errorf("%s: %w", readmePath, err)
	}
	return os.WriteFile(readmePath, []byte(changed), 0o600) //nolint:gosec // the path is a constant
}

// describeCommit names the commit under test, and marks it if the work tree differs in more than the table.
func describeCommit(ctx context.Context) (string, error) {
	commit, err := exec.CommandContext(ctx, "git", "rev-parse", "--short=7", "HEAD").Output()
	if err != nil {
		return "", fmt.Errorf("git names no commit: %w", err)
	}
	changes, err := exec.CommandContext(ctx, "git", "status", "--porcelain", "--", ".", ":!"+readmePath).Output()
	if err != nil {
		return "", fmt.Errorf("git status: %w", err)
	}
	name := strings.TrimSpace(string(commit))
	if len(changes) > 0 {
		name += " with changes"
	}
	return name, nil
}
