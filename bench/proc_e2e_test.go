//go:build e2e

package bench

import (
	"errors"
	"os/exec"
	"runtime"
	"testing"
	"time"
)

// The CPU time of a child counts for its parent, both while the child runs and after it has exited.
func TestCPUOfChildren(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("it needs /proc")
	}
	const work = 5 * tick
	parent := exec.CommandContext(t.Context(), "sh", "-c", "(while :; do :; done) & read line; kill $!; wait; read line; exit 0")
	orders, err := parent.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := parent.Start(); err != nil {
		t.Fatal(err)
	}
	pid := parent.Process.Pid
	var running, own, exited time.Duration
	for running < work && err == nil {
		running, err = CPUOf([]int{pid})
	}
	if _, errWrite := orders.Write([]byte("end it\n")); err != nil || errWrite != nil {
		t.Fatal(err, errWrite)
	}
	for exited == 0 && err == nil {
		own, exited, err = cpuOf(pid)
	}
	if err != nil || own >= work || exited < running-own {
		t.Errorf("%v while the child ran, then %v for the parent and %v for the exited child: %v", running, own, exited, err)
	}
	if err := errors.Join(orders.Close(), parent.Wait()); err != nil {
		t.Error(err)
	}
}
