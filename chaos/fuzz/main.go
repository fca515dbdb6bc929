// Command fuzz runs every fuzz target of the module in turn, which go test cannot do. It prints its results
// in the format of chaos/scorecard. Run it in the root of the repository:
//
//	go run ./chaos/fuzz -each 10s
//	go run ./chaos/fuzz -each 100000x -only node/api
//
// The corpus accumulates in Go's build cache across runs. A failing input is written to testdata/fuzz in its
// package. Commit it with the fix, so that go test replays it from then on.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
)

func main() {
	c := campaign{out: os.Stdout}
	flag.StringVar(&c.each, "each", "10s", "time for each target, or a number of inputs such as 100000x")
	flag.StringVar(&c.only, "only", "", "a regular expression: run only the targets whose package.Name matches")
	flag.Parse()
	if err := c.run(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "broken:", err)
		os.Exit(1)
	}
}

type campaign struct {
	each, only string
	out        io.Writer

	inputs []int64 // number of inputs tried, for each target that passed
	failed []string
}

// suite is a package with its fuzz targets.
type suite struct {
	path, dir string
	targets   []string
}

func (c *campaign) run(ctx context.Context) error {
	only, err := regexp.Compile(c.only)
	if err != nil {
		return err
	}
	all, err := findSuites(ctx, only)
	if err != nil {
		return err
	}
	for _, s := range all {
		if err := c.fuzzPackage(ctx, s); err != nil {
			return fmt.Errorf("%s: %w", s.path, err)
		}
	}
	switch {
	case len(c.failed) > 0:
		return fmt.Errorf("%s failed", strings.Join(c.failed, ", "))
	case len(c.inputs) == 0:
		return fmt.Errorf("no fuzz target matches %q", c.only)
	}
	_, err = fmt.Fprintf(c.out, "figure: %d fuzz targets in %d packages, at least %s inputs each, no failure\n",
		len(c.inputs), len(all), humanize.Comma(slices.Min(c.inputs)))
	return err
}

// findSuites returns the packages that have fuzz targets, filtered by the given regular expression. It scans
// the source files, because go test -list would link every test binary of the module.
func findSuites(ctx context.Context, only *regexp.Regexp) (all []suite, err error) {
	listed, err := exec.CommandContext(ctx, "go", "list", "-f", "{{.ImportPath}} {{.Dir}}", "./...").Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w", err)
	}
	target := regexp.MustCompile(`(?m)^func (Fuzz\w+)\(`)
	for line := range strings.Lines(string(listed)) {
		var s suite
		s.path, s.dir, _ = strings.Cut(strings.TrimSpace(line), " ")
		files, _ := filepath.Glob(filepath.Join(s.dir, "*_test.go"))
		for _, file := range files {
			text, err := os.ReadFile(file)
			if err != nil {
				return nil, err
			}
			for _, m := range target.FindAllStringSubmatch(string(text), -1) {
				if only.MatchString(s.path + "." + m[1]) {
					s.targets = append(s.targets, m[1])
				}
			}
		}
		if len(s.targets) > 0 {
			all = append(all, s)
		}
	}
	return all, nil
}

var executions = regexp.MustCompile(`(?s).*execs: (\d+)`)

// endedAtDeadline matches the output of a run in which Go's fuzzer mistook the end of its own time limit for a
// failure, which happens on a busy machine. A real failure prints more lines, such as the name of the failing input.
var endedAtDeadline = regexp.MustCompile(`(?m)^--- FAIL: \w+ \(\S+\)\n    context deadline exceeded\nFAIL\n\z`)

// fuzzPackage builds the test binary of a package once, and runs each of its fuzz targets.
func (c *campaign) fuzzPackage(ctx context.Context, s suite) error {
	cache, err := exec.CommandContext(ctx, "go", "env", "GOCACHE").Output()
	if err != nil {
		return fmt.Errorf("go env: %w", err)
	}
	dir, err := os.MkdirTemp("", "starling-fuzz-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	program := filepath.Join(dir, "fuzz.test")
	//nolint:gosec // the package is one of this module
	if out, err := exec.CommandContext(ctx, "go", "test", "-tags=e2e", "-c", "-fuzz=.", "-o", program, s.path).CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	for _, name := range s.targets {
		// Limit minimization: by default the fuzzer may spend a minute shrinking one input, and tries no new
		// inputs meanwhile.
		//nolint:gosec // the program was built above
		cmd := exec.CommandContext(ctx, program, "-test.run=^$", "-test.fuzz=^"+name+"$", "-test.fuzztime="+c.each,
			"-test.fuzzminimizetime=100x", "-test.fuzzcachedir="+filepath.Join(strings.TrimSpace(string(cache)), "fuzz", s.path))
		cmd.Dir = s.dir
		out, err := cmd.CombinedOutput()
		count := executions.FindSubmatch(out)
		if err != nil && !endedAtDeadline.Match(out) || count == nil {
			c.failed = append(c.failed, filepath.Base(s.path)+"."+name)
			_, _ = fmt.Fprintf(c.out, "%s %s\n%s", s.path, name, out)
			continue
		}
		n, _ := strconv.ParseInt(string(count[1]), 10, 64)
		c.inputs = append(c.inputs, n)
		_, _ = fmt.Fprintf(c.out, "%s %s: %d inputs\n", s.path, name, n)
	}
	return nil
}
