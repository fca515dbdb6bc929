package devcluster

import (
	"errors"
	"io"
	"os"
	"os/exec"
	"strings"
)

// Process is a child process that runs a node. Its methods are safe for concurrent use.
type Process struct {
	cmd      *exec.Cmd
	logPath  string
	logStart int64         // size of the log file when the process started
	exited   chan struct{} // closed after the process has exited
}

// StartProcess starts cmd and appends its output to the file logPath. Standard input is a pipe that closes
// when the calling process exits, so a node with --exit-with-stdin cannot outlive its parent.
//
// If onExit is not nil, it is called when the process has exited, before Wait returns or Running reports false.
func StartProcess(cmd *exec.Cmd, logPath string, onExit func(*os.ProcessState)) (*Process, error) {
	log, err := os.OpenFile(logPath, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close() //nolint:errcheck // only the child writes to the file
	p := &Process{cmd: cmd, logPath: logPath, exited: make(chan struct{})}
	if p.logStart, err = log.Seek(0, io.SeekEnd); err != nil {
		return nil, err
	}
	cmd.Stdout, cmd.Stderr = log, log
	if _, err := cmd.StdinPipe(); err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	go func() {
		defer close(p.exited)
		if _ = cmd.Wait(); onExit != nil {
			onExit(cmd.ProcessState)
		}
	}()
	return p, nil
}

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Signal sends a signal to the process. It has no effect if the process has exited.
func (p *Process) Signal(s os.Signal) { _ = p.cmd.Process.Signal(s) }

// Wait blocks until the process has exited, and returns its exit status.
func (p *Process) Wait() *os.ProcessState {
	<-p.exited
	return p.cmd.ProcessState
}

// Running reports whether the process has not exited yet.
func (p *Process) Running() bool {
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// LogTail returns up to maxLines of the last lines that this process has logged, from at most 8 KiB of the log.
// It returns nil if the log cannot be read.
func (p *Process) LogTail(maxLines int) []string {
	const maxBytes = 8 << 10
	f, err := os.Open(p.logPath)
	if err != nil {
		return nil
	}
	defer f.Close() //nolint:errcheck // the file is only read
	size, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return nil
	}
	from := max(p.logStart, size-maxBytes)
	b := make([]byte, size-from)
	if _, err := f.ReadAt(b, from); err != nil && !errors.Is(err, io.EOF) {
		return nil
	}
	lines := strings.Split(strings.TrimRight(string(b), "\n"), "\n")
	if from > p.logStart && len(lines) > 1 {
		lines = lines[1:] // the read began in the middle of a line, so drop that line
	}
	return lines[max(0, len(lines)-maxLines):]
}
