// Package hostmemory finds out how much memory the process can use.
package hostmemory

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/prometheus/procfs"
)

// Read returns the bytes of memory of the machine and of the process's cgroup. Each is 0 if it is unknown or unlimited.
//
// A cgroup is limited by memory.max, and also by memory.high, above which the kernel slows its processes to a crawl.
func Read() (machine, container uint64) {
	machine, _ = memlimit.FromSystem() // both return 0 with an error
	container, _ = memlimit.FromCgroup()
	return machine, Lower(container, readHigh(procfs.DefaultMountPoint))
}

// Lower returns the lower of two limits, where 0 means none.
func Lower(a, b uint64) uint64 {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// readHigh returns the lowest memory.high of the process's cgroup and its ancestors, or 0. Only cgroup v2 has that setting.
func readHigh(proc string) (limit uint64) {
	fs, err := procfs.NewFS(proc)
	if err != nil {
		return 0
	}
	self, err := fs.Self()
	if err != nil {
		return 0
	}
	groups, _ := self.Cgroups() // after an error, the lists are empty
	mounts, _ := self.MountInfo()
	for _, group := range groups {
		for _, mount := range mounts {
			if group.HierarchyID == 0 && mount.FSType == "cgroup2" {
				limit = Lower(limit, readHighInMount(mount, group.Path))
			}
		}
	}
	return limit
}

// readHighInMount is readHigh for those ancestors of a cgroup that one mount shows.
func readHighInMount(mount *procfs.MountInfo, group string) (limit uint64) {
	path, err := filepath.Rel(mount.Root, group)
	if err != nil || !filepath.IsLocal(path) {
		return 0
	}
	for ; ; path = filepath.Dir(path) {
		text, _ := os.ReadFile(filepath.Join(mount.MountPoint, path, "memory.high"))
		if high, err := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64); err == nil { // the default is "max"
			limit = Lower(limit, high)
		}
		if path == "." {
			return limit
		}
	}
}
