package rig

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// Controller is a controller of control groups, version 1.
type Controller string

// The controllers that faults use.
const (
	Memory  Controller = "memory"
	CPU     Controller = "cpu"
	BlockIO Controller = "blkio"
)

// Group is a control group beneath that of this process, so that the limits of this process hold in it too.
type Group struct{ dir, parent string }

// ownGroupDir returns the directory of this process's group.
func (c Controller) ownGroupDir() (string, error) {
	groups, _ := os.ReadFile("/proc/self/cgroup") // without the file there is no controller
	for line := range strings.Lines(string(groups)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(fields) == 3 && slices.Contains(strings.Split(fields[1], ","), string(c)) {
			return filepath.Join("/sys/fs/cgroup", string(c), fields[2]), nil
		}
	}
	return "", fmt.Errorf("needs the controller %s of cgroup v1", c)
}

func groupName(pid int) string { return "starling-chaos-" + strconv.Itoa(pid) }

// Check returns the reason why no group of this controller can be made, or nil.
func (c Controller) Check() error {
	g, err := c.NewGroup()
	if err != nil {
		return err
	}
	return g.Close()
}

// NewGroup makes a group. A process has one group of each controller at a time.
func (c Controller) NewGroup() (Group, error) {
	parent, err := c.ownGroupDir()
	if err != nil {
		return Group{}, err
	}
	g := Group{filepath.Join(parent, groupName(os.Getpid())), parent}
	if err := os.Mkdir(g.dir, 0o700); err != nil {
		return Group{}, fmt.Errorf("needs a control group: %w", err)
	}
	return g, nil
}

const processesFile = "cgroup.procs"

// Set writes a setting of the group.
func (g Group) Set(file, value string) error {
	return os.WriteFile(filepath.Join(g.dir, file), []byte(value), 0o600)
}

// Add moves a process into the group.
func (g Group) Add(pid int) error { return g.Set(processesFile, strconv.Itoa(pid)) }

// CommandPrefix returns the words that run a command in the group from its first instruction on.
func (g Group) CommandPrefix() []string {
	return []string{"sh", "-c", `echo $$ > "$0" && exec "$@"`, filepath.Join(g.dir, processesFile)}
}

// Close moves the processes of the group back, and removes the group.
func (g Group) Close() error {
	pids, err := os.ReadFile(filepath.Join(g.dir, processesFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for pid := range strings.FieldsSeq(string(pids)) {
		_ = Group{dir: g.parent}.Set(processesFile, pid) // the process may have ended; else Remove fails
	}
	return os.Remove(g.dir)
}

func removeGroups(pid int) (err error) {
	for _, c := range []Controller{Memory, CPU, BlockIO} {
		if parent, missing := c.ownGroupDir(); missing == nil {
			err = errors.Join(err, Group{filepath.Join(parent, groupName(pid)), parent}.Close())
		}
	}
	return err
}
