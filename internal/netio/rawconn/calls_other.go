//go:build unix && (!linux || race)

package rawconn

import "syscall"

// Other systems promise no numbers of system calls, and the race detector must see what a call reads and writes.
var read, write = syscall.Read, syscall.Write
