//go:build !unix

package devcluster

import (
	"errors"
	"os"
	"os/exec"
)

func detachFromTerminal(*exec.Cmd) {}

func requestExit(p *os.Process) error { return p.Kill() }

var errSignals = errors.New("processes cannot be suspended on this system")

// Suspend returns an error, because this system cannot suspend processes.
func Suspend(int) error { return errSignals }

// Resume returns an error, because this system cannot suspend processes.
func Resume(int) error { return errSignals }
