package fileio

import (
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// openForRandomReads opens a file without read-ahead.
func openForRandomReads(path string) (*os.File, error) {
	f, err := os.Open(path)
	if err == nil {
		_ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_RANDOM)
	}
	return f, err
}

// readCached fills b from the page cache. If it returns [ErrNotCached], the kernel has started to read the missing
// pages. File systems that do not support such reads return another error.
func readCached(f *os.File, b []byte, offset int64) error {
	n, err := 0, os.ErrClosed
	withDescriptor(f, func(fd int) { n, err = unix.Preadv2(fd, [][]byte{b}, offset, unix.RWF_NOWAIT) })
	if errors.Is(err, unix.EAGAIN) || (err == nil && n < len(b)) {
		return ErrNotCached
	}
	return err
}

// ReadUncached calls read with the content of a file. It bypasses the page cache if the file system allows that.
func ReadUncached(path string, read func(io.Reader) error) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	_, _ = unix.FcntlInt(f.Fd(), unix.F_SETFL, unix.O_DIRECT)
	// Direct reads need a buffer that is aligned to pages.
	buffer, err := unix.Mmap(-1, 0, 256<<10, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	if err != nil {
		return errors.Join(os.NewSyscallError("mmap", err), f.Close())
	}
	return errors.Join(read(&alignedReader{file: f, buffer: buffer}), unix.Munmap(buffer), f.Close())
}

// alignedReader reads a file only in whole buffers.
type alignedReader struct {
	file           *os.File
	buffer, unread []byte
}

func (r *alignedReader) Read(b []byte) (int, error) {
	if len(r.unread) == 0 {
		n, err := r.file.Read(r.buffer)
		if err != nil {
			return 0, err
		}
		r.unread = r.buffer[:n]
	}
	n := copy(b, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// Evict drops the bytes [from, to) of a file from the page cache, except for pages that are dirty or mapped.
func Evict(path string, from, to int64) {
	from -= from % int64(os.Getpagesize()) // the kernel keeps partial pages
	if f, err := os.Open(path); err == nil {
		_ = unix.Fadvise(int(f.Fd()), from, to-from, unix.FADV_DONTNEED)
		_ = f.Close()
	}
}

// withDescriptor calls fn unless f is closed, and keeps the descriptor valid during the call.
func withDescriptor(f *os.File, fn func(fd int)) {
	if conn, err := f.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) { fn(int(fd)) })
	}
}
