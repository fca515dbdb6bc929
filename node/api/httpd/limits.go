package httpd

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/fdlimit"
)

// isShortOfFiles reports whether there are too many open files for one more connection.
func (l Limits) isShortOfFiles(nc net.Conn, p Port) bool {
	if p == AdminPort {
		return openFiles(nc) >= l.Files+adminFiles
	}
	return openFiles(nc) >= l.Files
}

// Limits bound what clients can make a node hold. A zero field takes its
// default.
type Limits struct {
	// ValueBytes is the size of the largest value. Default 4 MiB.
	ValueBytes int
	// Requests is how many requests on keys are under way at once, at most. While
	// the machine does not keep up, it is fewer, but 32 are always let in. Others
	// wait for room, a second at most, and are refused with 503 then. Default 1024.
	Requests int
	// HeldBytes bounds the memory of bodies that are being received or sent, save
	// the first 8 KiB of each, and of heads, save the first 4 KiB: what does not
	// fit is refused with 503. It must hold two of the largest values, and all
	// siblings of a key. Default 48 MiB, or three of the largest values.
	HeldBytes int
	// Connections is how many connections are open at once on each of the two
	// ports; more are refused with 503. Default 8192.
	Connections int
	// Files is how many files the process may have open when it lets in a client;
	// more clients are refused with 503. Default: three quarters of its limit.
	Files int
	// IdleTimeout is how long a connection may stay without a request. Default
	// 2 min.
	IdleTimeout time.Duration
	// HeadTimeout is how long a head may take to come in. Default 10 s.
	HeadTimeout time.Duration
	// Grace is the time that the transfer of a body may take beyond what it
	// takes at MinRate. Default 10 s.
	Grace time.Duration
	// MinRate is the least rate, in bytes a second, at which a client must send
	// and take bodies. Default 64 KiB/s.
	MinRate int
}

func (l Limits) withDefaults() (Limits, error) {
	l.ValueBytes = cmp.Or(l.ValueBytes, 4<<20)
	l.Requests = cmp.Or(l.Requests, 1024)
	l.HeldBytes = cmp.Or(l.HeldBytes, max(48<<20, 3*l.ValueBytes))
	l.Connections = cmp.Or(l.Connections, 8<<10)
	l.Files = cmp.Or(l.Files, filesForClients())
	l.IdleTimeout = cmp.Or(l.IdleTimeout, 2*time.Minute)
	l.HeadTimeout = cmp.Or(l.HeadTimeout, 10*time.Second)
	l.Grace = cmp.Or(l.Grace, 10*time.Second)
	l.MinRate = cmp.Or(l.MinRate, 64<<10)
	if min(l.ValueBytes, l.Requests, l.HeldBytes, l.Connections, l.Files, l.MinRate) < 0 || min(l.IdleTimeout, l.HeadTimeout, l.Grace) < 0 {
		return l, errors.New("api: a limit is negative: use zero for its default")
	}
	if least := max(2*l.ValueBytes, coordinator.ObjectBytes); l.HeldBytes < least {
		return l, fmt.Errorf("api: HeldBytes is %d, too little to answer every request: set it to %d or more", l.HeldBytes, least)
	}
	return l, nil
}

// TransferTime is how long n bytes of a body may take on the wire.
func (l Limits) TransferTime(n int) time.Duration {
	return l.Grace + time.Duration(n)*time.Second/time.Duration(l.MinRate)
}

const (
	// minReservedFiles is how many open files clients leave to the storage and to the
	// other nodes, at least, where the limit is not smaller than twice that.
	minReservedFiles = 64
	// adminFiles are of the reserve, for operators who want to see what is wrong.
	adminFiles = 16
)

// filesForClients returns how many files the process may have open when it lets in
// a client: three quarters of its limit, for each table of the storage is one.
func filesForClients() int {
	limit, err := fdlimit.Get()
	if err != nil {
		return 1 << 20
	}
	maxBytes := int(min(limit, 1<<30))
	return maxBytes - min(maxBytes/2, max(maxBytes/4, minReservedFiles))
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
