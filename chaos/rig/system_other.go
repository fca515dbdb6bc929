//go:build !linux

package rig

import (
	"errors"
	"os"
	"os/exec"
	"syscall"
)

var errNoLinux = errors.New("needs Linux")

// Leash keeps Ctrl-C away from the command.
func Leash(cmd *exec.Cmd) { cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} }

// LimitFiles needs Linux.
func LimitFiles(int, uint64) (uint64, error) { return 0, errNoLinux }

func isolate(*exec.Cmd) error                       { return errNoLinux }
func inNewNamespace(func() error) (*os.File, error) { return nil, errNoLinux }
func inNamespace(*os.File, func() error) error      { return errNoLinux }
func openTunnel([]byte) (*os.File, error)           { return nil, errNoLinux }
func raise(string, []byte) error                    { return errNoLinux }
func control(*os.File, uint, int) error             { return errNoLinux }
func deviceOf(string) (string, error)               { return "", errNoLinux }
func allocate(*os.File, int64, int64) error         { return errNoLinux }
