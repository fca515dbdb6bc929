package fileio

import (
	"os"
	"runtime"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Syncer syncs files like [Sync], but without blocking a thread. It submits the sync with Linux's asynchronous
// I/O interface, and waits for the result in Go's network poller. A blocking system call makes the Go runtime
// wake other threads to take over, which costs a quarter of the CPU time of a synced write at low load.
//
// If the kernel or a sandbox does not offer that interface, the Syncer calls [Sync]. It is not safe for
// concurrent use.
type Syncer struct {
	context uintptr         // the kernel's handle for asynchronous I/O; 0 if that is unavailable
	events  *os.File        // an eventfd that the kernel signals when a sync has finished
	poller  syscall.RawConn // used to wait on the eventfd through Go's network poller
	request aioRequest
}

// aioRequest is struct iocb of linux/aio_abi.h.
type aioRequest struct {
	_       [2]uint64 // unused C fields aio_data, aio_key and aio_rw_flags
	opcode  uint16
	_       int16 // priority
	file    uint32
	_       [4]uint64 // buffer, length, offset, reserved
	flags   uint32
	eventFD uint32
}

// aioResult is struct io_event of linux/aio_abi.h.
type aioResult struct {
	_      [2]uint64 // unused C fields data and obj
	result int64     // 0, or a negated error number
	_      int64
}

const (
	aioDataSync    = 3 // IOCB_CMD_FDSYNC
	aioSignalEvent = 1 // IOCB_FLAG_RESFD
)

// NewSyncer returns a Syncer, which the caller must close.
func NewSyncer() *Syncer {
	fd, err := unix.Eventfd(0, unix.EFD_NONBLOCK|unix.EFD_CLOEXEC)
	if err != nil {
		return &Syncer{}
	}
	s := &Syncer{
		events:  os.NewFile(uintptr(fd), "sync events"),
		request: aioRequest{opcode: aioDataSync, flags: aioSignalEvent, eventFD: uint32(fd)},
	}
	if s.poller, err = s.events.SyscallConn(); err == nil {
		//nolint:gosec // the kernel fills in the handle, or leaves it 0 on failure
		_, _, _ = unix.Syscall(unix.SYS_IO_SETUP, 1, uintptr(unsafe.Pointer(&s.context)), 0)
	}
	return s
}

// Sync makes the contents of f durable, along with the metadata needed to read them.
func (s *Syncer) Sync(f *os.File) error {
	if s.context == 0 || !s.submitSync(f) {
		return Sync(f)
	}
	var result error
	// The eventfd is never read. Go's poller is edge-triggered, so every signal wakes it anyway.
	if err := s.poller.Read(func(uintptr) (finished bool) {
		finished, result = s.takeResult()
		return finished
	}); err != nil {
		return err
	}
	return os.NewSyscallError("fdatasync", result)
}

// submitSync starts a sync of f, and reports whether the kernel accepted the request. If it did not, nothing
// was attempted, so no write error has been consumed and a blocking sync will still report it.
func (s *Syncer) submitSync(f *os.File) bool {
	s.request.file = uint32(f.Fd())
	requests := [1]*aioRequest{&s.request}
	//nolint:gosec // the kernel copies the request during the call
	n, _, errno := unix.RawSyscall(unix.SYS_IO_SUBMIT, s.context, 1, uintptr(unsafe.Pointer(&requests)))
	runtime.KeepAlive(f)
	return errno == 0 && n == 1
}

// takeResult reports whether the submitted sync has finished, and with which error. It does not wait.
func (s *Syncer) takeResult() (finished bool, err error) {
	var r aioResult
	var noWait unix.Timespec
	for {
		//nolint:gosec // the kernel uses both pointers only during the call
		n, _, errno := unix.RawSyscall6(unix.SYS_IO_GETEVENTS, s.context, 0, 1,
			uintptr(unsafe.Pointer(&r)), uintptr(unsafe.Pointer(&noWait)), 0)
		switch {
		case errno == unix.EINTR:
		case errno != 0:
			return true, errno
		case r.result < 0:
			return true, syscall.Errno(-r.result)
		default:
			return n == 1, nil
		}
	}
}

// Close releases the Syncer's resources.
func (s *Syncer) Close() error {
	if s.context != 0 {
		_, _, _ = unix.Syscall(unix.SYS_IO_DESTROY, s.context, 0, 0) // fails only for an invalid handle
		s.context = 0
	}
	if s.events == nil {
		return nil
	}
	return s.events.Close()
}
