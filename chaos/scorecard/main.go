// Command scorecard runs rows of the reliability scorecard, and writes their results into the table in
// chaos/README.md. Run it in the root of the repository:
//
//	make chaos ROW=25                # one row at its short size, about a minute
//	make chaos ROW=3,4,5 SIZE=full   # these rows at their full size
//	make chaos ROW=all
//
// Each row has a shell command that tests one guarantee. Exit status 0 means that the guarantee held. The
// command reports its results in output lines that contain one of the following prefixes, and the text after
// the prefix goes into the table:
//
//	figure: 20 kills, 0 of 5,311 acknowledged writes lost
//	missed: p99 was 3.1 times the baseline, the goal is 2
//	broken: key k17 lost an acknowledged write (seed 4)
//	skipped: network namespaces need root
//
// A "missed" line names a goal, such as a latency, that was not reached although no data was harmed. A
// "broken" line explains a nonzero exit status; without one, the table quotes the output. A "skipped" line
// names a part that could not run. A run that reports neither a figure nor a skip proves nothing, and counts
// as failed. So does a run in which go test -run matches no test.
//
// The table has one line per row. A run replaces only the results of the rows that it ran, so that results
// from two branches can be merged. The scenario and the promise in each line are always copied from this
// package.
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
	chosen := flag.String("rows", "", "rows to run, such as 3 or 3,4,5 or all; without rows, only update the table's texts")
	size := flag.String("size", "short", "size of the run: short, or full for the size in the row's promise")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := runRows(ctx, *chosen, *size, os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "scorecard:", err)
		os.Exit(1)
	}
}

// runRows runs the selected scorecard tests one at a time, and writes each result to the table in
// chaos/README.md as soon as it is known.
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

// updateReadme writes the given lines into the table. It rereads the file on every call, because someone may
// edit it during a long run.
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

// describeCommit returns the abbreviated hash of HEAD. It appends "with changes" if any file other than
// chaos/README.md has uncommitted changes.
func describeCommit(ctx context.Context) (string, error) {
	commit, err := exec.CommandContext(ctx, "git", "rev-parse", "--short=7", "HEAD").Output()
	if err != nil {
		return "", fmt.Errorf("git rev-parse: %w", err)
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
