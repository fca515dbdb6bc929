// Command mutants asks whether the checkers of the simulation see. It plants
// bugs in the production code, one at a time, by an overlay at build time, and
// runs seeds until a checker complains:
//
//	go run ./internal/sim/mutants                  # the planted bugs, a table of them
//	go run ./internal/sim/mutants -mechanical      # every comparison, off-by-one and dropped statement
//
// It fails if a bug is not caught, or if an edit does not apply any more.
package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

type settings struct {
	seeds      int
	patience   time.Duration
	mechanical bool
	only       string
	scene      string
	watched    bool
}

func main() {
	var s settings
	flag.IntVar(&s.seeds, "seeds", 5000, "seeds a bug may live through")
	flag.DurationVar(&s.patience, "patience", 4*time.Minute, "how long the seeds of one bug may take")
	flag.BoolVar(&s.mechanical, "mechanical", false, "mutate the merge, the quorum, the token and the codec mechanically")
	flag.StringVar(&s.only, "only", "", "only bugs whose name, or files whose path, contains this")
	flag.StringVar(&s.scene, "scene", "", "the scene that half of the plans play, instead of that of the bug or what the seed draws")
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

// runPlanted prints the table of the planted bugs.
func runPlanted(s settings, out io.Writer) error {
	var missed []string
	tried := 0
	_, _ = fmt.Fprintln(out, "| bug | breaks | caught by | seeds |\n|---|---|---|---|")
	for _, b := range bugs() {
		if !strings.Contains(b.name, s.only) {
			continue
		}
		v, err := hunt(s, b)
		if err != nil { // the table takes an hour: one bug must not end it
			_, _ = fmt.Fprintf(os.Stderr, "mutants: %s: %v\n", b.name, err)
		}
		if tried++; v.checkers == "" {
			missed = append(missed, b.name)
		}
		_, _ = fmt.Fprintf(out, "| %s | %s | %s | %s |\n", b.name, b.breaks, v.checkers, v.seeds)
	}
	_, _ = fmt.Fprintf(out, "\nfigure: %d of %d planted bugs caught\n", tried-len(missed), tried)
	if len(missed) > 0 {
		return fmt.Errorf("not caught: %s", strings.Join(missed, "; "))
	}
	return nil
}

// verdict is who caught a bug, after how many seeds.
type verdict struct{ checkers, seeds string }

// hunt builds the simulation with the bug and runs it.
func hunt(s settings, b planted) (verdict, error) {
	edited, err := b.apply(".")
	if err != nil {
		return verdict{}, err
	}
	dir, err := os.MkdirTemp("", "mutants")
	if err != nil {
		return verdict{}, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	overlay, err := writeOverlay(dir, edited)
	if err != nil {
		return verdict{}, err
	}
	if b.test != "" {
		return scripted(b, overlay)
	}
	s.scene, s.watched = cmp.Or(s.scene, b.scene), b.watched
	return simulate(s, dir, overlay)
}

// scripted runs the one test that is to fail.
func scripted(b planted, overlay string) (verdict, error) {
	cmd := exec.CommandContext(context.Background(), "go", "test", "-overlay", overlay, "-vet=off", "-run=^"+b.test+"$", b.pkg)
	cmd.Env = append(os.Environ(), "TRIALS=all")
	out, err := cmd.CombinedOutput()
	switch {
	case err == nil:
		return verdict{}, nil
	case bytes.Contains(out, []byte("--- FAIL: "+b.test)):
		return verdict{checkers: b.test, seeds: "-"}, nil
	}
	return verdict{}, fmt.Errorf("%w\n%s", err, out)
}

// writeOverlay writes the file that tells the compiler to read the edited files
// instead of those of the same paths.
func writeOverlay(dir string, edited map[string][]byte) (string, error) {
	replace := make(map[string]string)
	for file, source := range edited {
		original, err := filepath.Abs(file)
		if err != nil {
			return "", err
		}
		replace[original] = filepath.Join(dir, fmt.Sprintf("edited%d.go", len(replace)))
		if err := os.WriteFile(replace[original], source, 0o600); err != nil {
			return "", err
		}
	}
	b, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, b, 0o600)
}

var caught = regexp.MustCompile(`caught by \[(.*)\] at seed \d+, run (\d+)`)

func simulate(s settings, dir, overlay string) (verdict, error) {
	binary := filepath.Join(dir, "sim.test")
	if out, err := exec.CommandContext(context.Background(), "go", "test", "-c", "-overlay", overlay, "-o", binary, "./internal/sim").CombinedOutput(); err != nil {
		return verdict{}, fmt.Errorf("build: %w\n%s", err, out)
	}
	cmd := exec.CommandContext(context.Background(), binary, "-test.run=^TestSim$", "-sim.checker", fmt.Sprintf("-sim.watch=%v", s.watched), "-sim.scene="+s.scene, fmt.Sprintf("-sim.seeds=%d", s.seeds),
		fmt.Sprintf("-test.timeout=%v", s.patience))
	out, err := cmd.CombinedOutput()
	var exit *exec.ExitError
	switch m := caught.FindSubmatch(out); {
	case m != nil:
		return verdict{checkers: string(m[1]), seeds: string(m[2])}, nil
	case errors.As(err, &exit) && strings.Contains(string(out), "test timed out"):
		return verdict{checkers: "", seeds: "out of time"}, nil
	case errors.As(err, &exit):
		return verdict{checkers: "panic", seeds: "?"}, nil
	case err != nil:
		return verdict{}, err
	}
	return verdict{seeds: fmt.Sprintf("> %d", s.seeds)}, nil
}
