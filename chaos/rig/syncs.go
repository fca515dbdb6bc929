package rig

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
)

// FailSyncs uses strace to make every fsync, fdatasync and msync of a process fail with EIO. The calls fail
// from the time FailSyncs returns until stop is called.
func FailSyncs(ctx context.Context, pid int) (stop func(), err error) {
	const calls = "fsync,fdatasync,msync"
	ctx, cancel := context.WithCancel(ctx)
	cmd := exec.CommandContext(ctx, "strace", "-f", "-p", strconv.Itoa(pid), "-o", os.DevNull, //nolint:gosec // the pid of a child
		"-e", "trace="+calls, "-e", "inject="+calls+":error=EIO")
	KillWithParent(cmd)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	stderr, err := cmd.StderrPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		cancel()
		return nil, err
	}
	stop = func() {
		cancel()
		_, _ = io.Copy(io.Discard, stderr)
		_ = cmd.Wait() // strace exits because of the signal, so an error is expected
	}
	if line, _ := bufio.NewReader(stderr).ReadString('\n'); !strings.Contains(line, " attached") {
		stop()
		return nil, fmt.Errorf("strace could not attach to the node: %s", strings.TrimSpace(line))
	}
	return stop, nil
}
