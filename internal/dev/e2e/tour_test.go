//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestTour runs the tour outside the checkout, with variables that are meant for another cluster.
func TestTour(t *testing.T) {
	for name, want := range map[string]string{"complete": "mechanisms acted", "interrupted": "the tour was stopped"} {
		t.Run(name, func(t *testing.T) {
			term, scratch := newTerminal(t), t.TempDir()
			cmd := exec.CommandContext(t.Context(), filepath.Join(term.dir, "starling"), "tour", fmt.Sprint("--port-base=", term.plan.PortBase))
			cmd.Dir, cmd.Env = scratch, []string{"TMPDIR=" + scratch, "XDG_RUNTIME_DIR=" + os.TempDir(), "STARLING_CA=missing.pem"}
			tour, err := devcluster.StartProcess(cmd, filepath.Join(term.dir, "tour.log"), nil)
			if err != nil {
				t.Fatal(err)
			}
			readLog := func() string { return strings.Join(tour.LogTail(100), "\n") }
			if name == "interrupted" {
				clustertest.Await(t, "the first experiment", func() bool { return strings.Contains(readLog(), "is killed") })
				tour.Signal(os.Interrupt)
			}
			if state := tour.Wait(); state.Success() != (name == "complete") || !strings.Contains(readLog(), want) {
				t.Errorf("the tour ended with %s:\n%s", state, readLog())
			}
			if left, err := os.ReadDir(scratch); err != nil || len(left) > 0 {
				t.Errorf("the tour left %v behind: %v", left, err)
			}
			term.plan.HasTwoClusters = true
			if err := devcluster.CheckPorts(t.Context(), term.plan.AllNodes()); err != nil {
				t.Errorf("a node is still running: %v", err)
			}
		})
	}
}

// TestDevFaults covers what the tour does not: --load, gossip in a partition, a restart during a fault, and wipe.
func TestDevFaults(t *testing.T) {
	requirePrograms(t, "bash", "timeout")
	term := newTerminal(t)
	for _, step := range []struct{ command, until string }{
		{"starling dev --nodes 3 --load", "starling list sample | wc -l | grep -w 201"},
		{"starling put carts/ann milk --w 3", "true"},
		{"starling dev partition n3", "starling status | grep -E '^n3 +down'"},
		{"starling dev restart n1", "starling get carts/ann"},
		{"! starling get carts/ann --r 3 --timeout 1s --attempts 1", "starling dev status | grep -F 'n1,n2 | n3'"},
		{"starling dev heal", "starling get carts/ann --r 3"},
		{"starling dev wipe n1", "starling status --key carts/ann | grep -E 'n1 +replica +up to date +value'"},
	} {
		err := term.check(pageCommand{text: step.command})
		if err != nil || !clustertest.Poll(func() bool { err = term.check(pageCommand{text: step.until}); return err == nil }) {
			t.Fatalf("%s, and then %s: %v", step.command, step.until, err)
		}
	}
}

// TestDevClusters covers what the tour does not do with two clusters, and the doctor's findings about their link.
func TestDevClusters(t *testing.T) {
	requirePrograms(t, "bash", "timeout")
	const (
		start = "starling dev --clusters 2 --nodes 3 --latency 20ms --load --dir 'kept data' --set partitions=16"
		west  = " --endpoint 127.0.0.1:8721"
	)
	term := newTerminal(t)
	for _, step := range []struct{ command, until string }{
		{start, "starling list sample" + west + " | wc -l | grep -w 201"},
		{`eval "$(grep 'link add notes' server.log)"`, "starling doctor | grep '3 links with a lag'"},
		{"starling dev partition && starling put notes/ann milk", "starling dev status | grep -F 'n1,n2,n3 | n21,n22,n23'"},
		{"starling dev add --cluster west", "starling doctor | grep 'notes to west lags .* blocked on n1, n2, n3: no node of the peer'"},
		{"! starling get notes/ann" + west, "true"},
		{"starling dev heal", "starling get notes/ann --endpoint 127.0.0.1:8724"},
		{
			"! starling dev remove n1 n24 && starling dev kill n3 && starling link remove carts --force",
			"starling doctor | grep 'carts .* inactive'",
		},
		{"starling dev kill west && starling put notes/bob tea && rm server.log", "starling dev status | grep -cw down | grep 5"},
		{start, "starling get notes/bob" + west},
		{"! starling link status | grep 'carts .*outgoing'", "starling dev status | grep 'west is n21,n22,n23,n24'"},
	} {
		err := term.check(pageCommand{text: step.command})
		if err != nil || !clustertest.Poll(func() bool { err = term.check(pageCommand{text: step.until}); return err == nil }) {
			t.Fatalf("%s, and then %s: %v", step.command, step.until, err)
		}
	}
}
