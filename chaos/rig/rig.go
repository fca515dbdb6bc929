// Package rig makes the faults that need the kernel: a network of namespaces behind a switch,
// disks on loop devices, control groups, failing syncs and wrong clocks.
//
// Networks and disks are made only by a process that [RunIsolated] has started. That process
// has network and mount namespaces of its own, so the machine's interfaces, routes and mounts
// stay as they are, and the kernel removes the rest when the process ends.
package rig

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
)

// isolatedVariable passes the working directory to an isolated process.
const isolatedVariable = "CHAOS_ISOLATED_IN"

var errNotIsolated = errors.New("this process shares the machine's network and mounts")

// CanIsolate returns the reason why [RunIsolated] cannot work here, or nil.
func CanIsolate(ctx context.Context) error {
	if os.Geteuid() != 0 {
		return errors.New("needs root")
	}
	probe := exec.CommandContext(ctx, "true")
	if err := errors.Join(setNewNamespaces(probe), probe.Run()); err != nil {
		return fmt.Errorf("needs namespaces: %w", err)
	}
	return nil
}

// RunIsolated runs cmd in new network and mount namespaces, and passes dir to [Isolated] there.
// The command gets SIGTERM when its context or this process ends, so that it can clean up.
func RunIsolated(cmd *exec.Cmd, dir string) error {
	if err := setNewNamespaces(cmd); err != nil {
		return err
	}
	cmd.Env = append(cmd.Environ(), isolatedVariable+"="+dir)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	err := cmd.Run()
	if cmd.Process != nil { // a process that crashed has left its groups
		err = errors.Join(err, removeGroups(cmd.Process.Pid))
	}
	return err
}

// Isolated reports whether [RunIsolated] has started this process, and with which directory. The
// variable alone proves nothing: anybody can set it.
func Isolated() (dir string, ok bool) {
	for _, kind := range []string{"net", "mnt"} {
		own, _ := os.Readlink("/proc/self/ns/" + kind)
		parent, err := os.Readlink("/proc/" + strconv.Itoa(os.Getppid()) + "/ns/" + kind)
		if err != nil || own == parent {
			return "", false
		}
	}
	return os.LookupEnv(isolatedVariable)
}

// EnableLoopback brings up the loopback interface of an isolated process.
func EnableLoopback() error {
	if _, ok := Isolated(); !ok {
		return errNotIsolated
	}
	return enableInterface("lo", nil)
}

// CheckInstalled returns an error that names the first missing tool.
func CheckInstalled(tools ...string) error {
	for _, tool := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			return fmt.Errorf("needs the program %s", tool)
		}
	}
	return nil
}

func runCommand(ctx context.Context, command ...string) error {
	cmd := exec.CommandContext(ctx, command[0], command[1:]...) //nolint:gosec // fixed tools, on paths of the run
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", strings.Join(command, " "), err, bytes.TrimSpace(out))
	}
	return nil
}

// Copy copies a directory, and keeps sparse files sparse where cp can.
func Copy(ctx context.Context, from, to string) error { return runCommand(ctx, "cp", "-a", from, to) }
