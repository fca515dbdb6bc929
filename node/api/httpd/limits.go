package httpd

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/fdlimit"
)

// isShortOfFiles reports whether the process has too many open files to accept the connection nc on port p.
func (l Limits) isShortOfFiles(nc net.Conn, p Port) bool {
	if p == AdminPort {
		return openFiles(nc) >= l.Files+adminFiles
	}
	return openFiles(nc) >= l.Files
}

// usesLastFiles reports whether nc has one of the last descriptors below [Limits.Files]. Such a connection must replace another, so
// that new clients can still be accepted to present their tokens.
func (l Limits) usesLastFiles(nc net.Conn) bool { return openFiles(nc) >= l.Files-l.Files/32 }

// Limits bound the memory, connections and time that clients can use. A zero field selects its default. At the limits on requests,
// memory and connections, the largest user yields to the others, who may exceed the limit until it has done so.
type Limits struct {
	// ValueBytes is the size of the largest value. Default 4 MiB.
	ValueBytes int
	// Requests is the largest number of concurrent requests on keys. While the machine is overloaded the
	// limit is lowered, but not below 64. Further requests wait for up to a second, and are then refused with
	// 503. On a connection that ignores Retry-After, they wait for up to three seconds. Default 1024.
	Requests int
	// HeldBytes limits the memory for bodies that are being received or sent, and for request headers. The
	// first 8 KiB of each body and the first 4 KiB of each request's headers are not counted. A request that
	// does not fit is refused with 503. The limit must be enough for two values of the largest size, and for
	// all siblings of a key. The default is 48 MiB or three times ValueBytes, whichever is more.
	HeldBytes int
	// Connections is the largest number of open connections on each of the two ports. More are refused with
	// 503. Default 8192.
	Connections int
	// Files is a threshold on the process's open files. Once it is reached, new clients are refused with 503.
	// The default is three quarters of the process's limit on open files.
	Files int
	// IdleTimeout is how long a connection stays open without a request. Default 2 min.
	IdleTimeout time.Duration
	// HeadTimeout is how long a client may take to send the request line and headers. Default 10 s.
	HeadTimeout time.Duration
	// Grace is extra time for transferring a body, on top of the time that the transfer takes at MinRate.
	// Default 10 s.
	Grace time.Duration
	// MinRate is the lowest rate, in bytes per second, at which a client must send and receive bodies.
	// Default 8 KiB/s.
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
	l.MinRate = cmp.Or(l.MinRate, 8<<10)
	if min(l.ValueBytes, l.Requests, l.HeldBytes, l.Connections, l.Files, l.MinRate) < 0 || min(l.IdleTimeout, l.HeadTimeout, l.Grace) < 0 {
		return l, errors.New("api: a limit is negative: use zero for its default")
	}
	if least := max(2*l.ValueBytes, coordinator.ObjectBytes); l.HeldBytes < least {
		return l, fmt.Errorf("api: HeldBytes is %d, too small for the largest requests: set it to %d or more", l.HeldBytes, least)
	}
	return l, nil
}

// maxCreditBytes limits how long a transfer may stall, to the time that is allowed for this many bytes.
const maxCreditBytes = 512 << 10

// findReadTimeout returns how long to wait for more of a body, of which n bytes have arrived in the elapsed time.
func (l Limits) findReadTimeout(n int, elapsed time.Duration) time.Duration {
	return min(l.TransferTime(n)-elapsed, l.TransferTime(maxCreditBytes))
}

// TransferTime returns how long a client may take to send or receive n bytes of a body.
func (l Limits) TransferTime(n int) time.Duration {
	return l.Grace + time.Duration(n)*time.Second/time.Duration(l.MinRate)
}

const (
	// minReservedFiles is the smallest number of file descriptors that are reserved for storage and for
	// connections to other nodes. The reserve never exceeds half of the process's limit.
	minReservedFiles = 64
	// adminFiles is the number of file descriptors that the admin port may use beyond [Limits.Files], so that
	// operators can still diagnose a node that refuses clients.
	adminFiles = 16
)

// filesForClients returns the default of [Limits.Files]: three quarters of the process's limit on open files.
// The rest is reserved, because each table of the storage engine is an open file.
func filesForClients() int {
	limit, err := fdlimit.Get()
	if err != nil {
		return 1 << 20
	}
	files := int(min(limit, 1<<30))
	return files - min(files/2, max(files/4, minReservedFiles))
}

// openFiles returns a lower bound on the number of open files, from the file descriptor of the newest
// connection. The kernel assigns the lowest free descriptor, so all lower ones are in use.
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
