package api

import (
	"net"
	"syscall"

	"github.com/starling-kv/starling/internal/fdlimit"
)

const (
	// leastReserve is how many open files clients leave to the storage and to the
	// other nodes, at least, where the limit is not smaller than twice that.
	leastReserve = 64
	// operatorFiles are of the reserve, for operators who want to see what is wrong.
	operatorFiles = 16
)

// filesForClients returns how many files the process may have open when it lets in
// a client: three quarters of its limit, for each table of the storage is one.
func filesForClients() int {
	limit, err := fdlimit.Get()
	if err != nil {
		return 1 << 20
	}
	most := int(min(limit, 1<<30))
	return most - min(most/2, max(most/4, leastReserve))
}

// crowded reports whether there are too many open files for one more connection.
func (l Limits) crowded(nc net.Conn, p Port) bool {
	if p == AdminPort {
		return openFiles(nc) >= l.Files+operatorFiles
	}
	return openFiles(nc) >= l.Files
}

// openFiles returns how many files the process has open, at least: a new one is
// given the lowest number that is free.
func openFiles(newest net.Conn) int {
	c, ok := newest.(syscall.Conn)
	if !ok {
		return 0
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return 0
	}
	var number int
	if err := raw.Control(func(fd uintptr) { number = int(fd) }); err != nil {
		return 0
	}
	return number
}
