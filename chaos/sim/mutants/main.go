// Command mutants tests the simulation's checkers. It plants bugs in the production code with a build overlay, switches
// on one at a time, and runs seeds until a checker fails:
//
//	go run ./chaos/sim/mutants               # the planted bugs; prints a table
//	go run ./chaos/sim/mutants -mechanical   # mutates every comparison, constant and statement of a few files
//
// It fails if a bug is not caught, or if a bug's edit does not match the source.
package main

import (
	"bytes"
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"
)

type settings struct {
	seeds      int
	timeout    time.Duration
	mechanical bool
	only       string
	scene      string
	watched    bool
	bug        string // the planted bug to switch on
}

// selects reports whether -only admits a bug's name or a file's path.
func (s settings) selects(name string) bool {
	return slices.ContainsFunc(strings.Split(s.only, "|"), func(part string) bool { return strings.Contains(name, part) })
}

func main() {
	var s settings
	flag.IntVar(&s.seeds, "seeds", 5000, "how many seeds to try for each bug")
	flag.DurationVar(&s.timeout, "patience", 12*time.Minute, "how long the seeds of one bug may take")
	flag.BoolVar(&s.mechanical, "mechanical", false, "mutate the merge, the quorum, the token and the codec mechanically")
	flag.StringVar(&s.only, "only", "", "only bugs whose name or file contains this; separate alternatives with |")
	flag.StringVar(&s.scene, "scene", "", "the scene that half of the plans play, in place of the bug's own or a random one")
	flag.Parse()
	run := runPlanted
	if s.mechanical {
		run = runMechanical
	}
	if err := run(s, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "mutants:", err)
		os.Exit(1)
	}
}

// runPlanted runs each planted bug, and prints a table of what caught it.
func runPlanted(s settings, out io.Writer) error {
	dir, err := os.MkdirTemp("", "mutants")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	chosen := slices.DeleteFunc(bugs(), func(b plantedBug) bool { return !s.selects(b.name) && !s.selects(b.file) })
	builds, err := planBuilds(dir, chosen)
	if err != nil {
		return err
	}
	var missed []string
	_, _ = fmt.Fprintln(out, "| bug | breaks | caught by | seeds |\n|---|---|---|---|")
	for i, b := range chosen {
		v, err := runBug(s, b, builds[i])
		if err != nil { // report and continue: an error with one bug must not abort the long run
			_, _ = fmt.Fprintf(os.Stderr, "mutants: %s: %v\n", b.name, err)
		}
		switch {
		case strings.HasPrefix(v.seeds, outOfTime):
			missed = append(missed, b.name+" (out of time: repeat the run on an idle machine)")
		case v.checkers == "":
			missed = append(missed, b.name)
		}
		_, _ = fmt.Fprintf(out, "| %s | %s | %s | %s |\n", b.name, b.breaks, v.checkers, v.seeds)
	}
	_, _ = fmt.Fprintf(out, "\nfigure: %d of %d planted bugs caught\n", len(chosen)-len(missed), len(chosen))
	if len(missed) > 0 {
		return fmt.Errorf("not caught: %s", strings.Join(missed, "; "))
	}
	return nil
}

// verdict names the checkers or the test that caught a bug, and the number of seeds that it took. A "*" after the
// number means that half of those seeds played a chosen scene.
type verdict struct{ checkers, seeds string }

// outOfTime replaces the number of seeds if the search reached its time limit.
const outOfTime = "out of time"

// runBug runs the bug's own test if it has one, and otherwise the simulation.
func runBug(s settings, b plantedBug, from *build) (verdict, error) {
	if b.test == "" {
		s.scene, s.watched, s.bug = cmp.Or(s.scene, b.scene), b.watched, b.name
		v, err := simulate(s, from)
		if s.scene != "" {
			v.seeds += " *"
		}
		return v, err
	}
	cmd, err := from.prepareCommand(b.pkg, b.name, "-test.run=^"+b.test+"$", "-test.failfast", "-test.timeout=10m")
	if err != nil {
		return verdict{}, err
	}
	cmd.Env = append(cmd.Env, "TRIALS=all")
	out, err := cmd.CombinedOutput()
	switch {
	case err == nil:
		return verdict{}, nil
	case bytes.Contains(out, []byte("--- FAIL: "+b.test)):
		return verdict{checkers: "`" + b.test + "`"}, nil
	case bytes.Contains(out, []byte("broken invariant: ")): // the panic ends the test before it is reported as failed
		return verdict{checkers: "invariant, in `" + b.test + "`"}, nil
	}
	return verdict{}, fmt.Errorf("%w\n%s", err, out)
}

var caught = regexp.MustCompile(`caught by \[(.*)\] at seed \d+, run (\d+)`)

// simulate runs seeds until a checker fails.
func simulate(s settings, from *build) (verdict, error) {
	cmd, err := from.prepareCommand("./chaos/sim", s.bug, "-test.run=^TestSim$", "-sim.checker", fmt.Sprintf("-sim.watch=%v", s.watched),
		"-sim.plans=basic", "-sim.devices=false", "-sim.scene="+s.scene,
		fmt.Sprintf("-sim.seeds=%d", s.seeds), fmt.Sprintf("-test.timeout=%v", s.timeout))
	if err != nil {
		return verdict{}, err
	}
	out, err := cmd.CombinedOutput()
	var exit *exec.ExitError
	switch m := caught.FindSubmatch(out); {
	case m != nil:
		return verdict{checkers: string(m[1]), seeds: string(m[2])}, nil
	case errors.As(err, &exit) && strings.Contains(string(out), "test timed out"):
		return verdict{checkers: "", seeds: outOfTime}, nil
	case errors.As(err, &exit):
		return verdict{checkers: "panic", seeds: "?"}, nil
	case err != nil:
		return verdict{}, err
	}
	return verdict{seeds: fmt.Sprintf("> %d", s.seeds)}, nil
}
