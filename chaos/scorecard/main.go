// Command scorecard runs rows of the reliability scorecard, and writes their results into the table in
// chaos/README.md. Run it in the root of the repository:
//
//	make chaos ROW=25                             # one row at its short size
//	make chaos ROW=3,4,5 SIZE=full                # these rows at their full size
//	go run ./chaos/scorecard -rows=all -jobs=4    # all rows, up to four at a time
//
// Each row has a shell command that tests one guarantee. Exit status 0 means that the guarantee held. The
// command reports its results in output lines that contain one of the following prefixes:
//
//	figure: 20 kills, 0 of 5,311 acknowledged writes lost
//	missed: p99 was 3.1 times the baseline, the goal is 2
//	broken: key k17 lost an acknowledged write (seed 4)
//	skipped: network namespaces need root
//
// Each row selects a short headline from the figures for the table, and the complete output is saved in
// chaos-report/ROW.log. A "missed" line names a goal, such as a latency, that was not reached although no
// data was harmed. A "broken" line explains a nonzero exit status; without one, the table quotes the output.
// A "skipped" line names a part that could not run. A run that does not report its headline proves nothing,
// and counts as failed unless it was skipped entirely. So does a run in which go test -run matches no test.
//
// Rows run side by side, except for those that need a quiet machine, which run one at a time afterwards. Each
// concurrent row gets its own range of 1,000 ports, starting at CHAOS_PORTS (default 20000).
//
// The table has one line per row. A run replaces only the results of the rows that it ran, so that results
// from two branches can be merged. The promise in each line is always copied from this package.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"
)

const (
	portsVariable = "CHAOS_PORTS"
	portsPerJob   = 1000
	maxJobs       = 12 // more would reach the kernel's ephemeral ports
)

func main() {
	r := runner{all: allRows(), page: "chaos/README.md", logDir: "chaos-report", out: os.Stdout}
	chosen := flag.String("rows", "", "rows to run, such as 3 or 3,4,5 or all; without rows, only update the table's promises")
	flag.StringVar(&r.size, "size", "short", "size of the run: short, or full for the size in the row's promise")
	flag.IntVar(&r.jobs, "jobs", 2, "how many rows may run side by side")
	flag.Parse()
	firstPort, _ := strconv.Atoi(os.Getenv(portsVariable))
	r.firstPort = cmp.Or(firstPort, 20000)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := r.runRows(ctx, *chosen)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "scorecard:", err)
		os.Exit(1)
	}
}

// runner runs rows and records their results.
type runner struct {
	all             []row
	page, logDir    string // the Markdown file with the table, and the directory for the rows' output
	size            string
	jobs, firstPort int
	out             io.Writer
}

// runRows runs the rows that chosen names, and writes each result to the table as soon as it is known.
func (r runner) runRows(ctx context.Context, chosen string) error {
	list, err := selectRows(r.all, chosen)
	switch {
	case err != nil:
		return err
	case r.size != "short" && r.size != "full":
		return fmt.Errorf("size %q: use short or full", r.size)
	case r.jobs < 1 || r.jobs > maxJobs:
		return fmt.Errorf("-jobs %d: use 1 to %d", r.jobs, maxJobs)
	}
	if err := updateTable(r.page, r.all, nil); err != nil {
		return err
	}
	shared := slices.DeleteFunc(slices.Clone(list), func(w row) bool { return w.quiet })
	quiet := slices.DeleteFunc(slices.Clone(list), func(w row) bool { return !w.quiet })
	return errors.Join(r.runGroup(ctx, shared, r.jobs), r.runGroup(ctx, quiet, 1), context.Cause(ctx))
}

// runGroup runs the rows, up to jobs at a time, and waits for all of them.
func (r runner) runGroup(ctx context.Context, rows []row, jobs int) error {
	waiting := make(chan row, len(rows))
	for _, w := range rows {
		waiting <- w
	}
	close(waiting)
	jobs = min(jobs, len(rows))
	progress, output := log.New(r.out, "", 0), r.out
	if jobs > 1 { // the output of several rows would be interleaved, so it goes only to their log files
		output = io.Discard
	}
	failures := make([]error, jobs)
	var running sync.WaitGroup
	for job := range jobs {
		running.Go(func() {
			for w := range waiting {
				if ctx.Err() == nil {
					failures[job] = errors.Join(failures[job], r.runAndRecord(ctx, w, r.firstPort+job*portsPerJob, progress, output))
				}
			}
		})
	}
	running.Wait()
	return errors.Join(failures...)
}

// runAndRecord runs one row, copies its output to a log file and to output, and updates its line in the table.
// It returns an error if the row has failed.
func (r runner) runAndRecord(ctx context.Context, w row, firstPort int, progress *log.Logger, output io.Writer) error {
	if err := os.MkdirAll(r.logDir, 0o750); err != nil {
		return err
	}
	file, err := os.Create(filepath.Join(r.logDir, fmt.Sprintf("%d.log", w.number)))
	if err != nil {
		return err
	}
	progress.Printf("row %d: started; its output is saved in %s", w.number, file.Name())
	started, commit := time.Now(), describeCommit(ctx, r.page)
	res := runRow(ctx, w, r.size == "full", firstPort, io.MultiWriter(file, output))
	err = file.Close()
	if ctx.Err() != nil {
		return fmt.Errorf("row %d was interrupted; its line is unchanged", w.number)
	}
	cells := res.toCells(commit)
	progress.Printf("row %d, after %v: %s: %s", w.number, time.Since(started).Round(time.Second), cells.headline, cells.verdict)
	if res.hasFailed() {
		err = errors.Join(err, fmt.Errorf("row %d: %s", w.number, cells.verdict))
	}
	return errors.Join(err, updateTable(r.page, r.all, map[int]resultCells{w.number: cells}))
}
