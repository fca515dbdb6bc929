//go:build unix

package devcluster

import (
	"os"
	"os/exec"
	"syscall"
)

// detachFromTerminal puts cmd in its own process group. Ctrl-C in a terminal then reaches only the parent,
// which stops its children itself.
func detachFromTerminal(cmd *exec.Cmd) { cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} }

func requestExit(p *os.Process) error { return p.Signal(syscall.SIGTERM) }

// Suspend pauses a process with SIGSTOP.
func Suspend(pid int) error { return syscall.Kill(pid, syscall.SIGSTOP) }

// Resume continues a suspended process with SIGCONT.
func Resume(pid int) error { return syscall.Kill(pid, syscall.SIGCONT) }
