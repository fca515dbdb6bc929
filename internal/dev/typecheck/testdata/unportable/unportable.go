// Package unportable builds only on 64-bit Unix systems.
package unportable

import "syscall"

func lock() error { return syscall.Flock(1<<40, 0) }
