//go:build unix

package fdlimit

import (
	"os"

	"golang.org/x/sys/unix"
)

// Get returns the soft limit on open files.
func Get() (uint64, error) {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return 0, os.NewSyscallError("getrlimit", err)
	}
	return uint64(limit.Cur), nil //nolint:unconvert // signed on FreeBSD
}
