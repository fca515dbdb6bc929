// Package extsort sorts more entries than fit into memory, in temporary files.
package extsort

import (
	"bufio"
	"bytes"
	"container/heap"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
)

const (
	// An entry begins with the length of its key (2 bytes) and that of its value (4 bytes).
	headerBytes = 6
	// maxOpenRuns limits the files that one pass merges, and so its memory and file descriptors.
	maxOpenRuns = 128
	bufferBytes = 32 << 10
	checkBytes  = 256 << 10
)

// A Sorter collects sorted files, called runs, and merges them. Its buffers may be used concurrently.
type Sorter struct {
	Dir      string // an existing folder, which the caller deletes
	RunBytes int    // the memory of one [Buffer]

	bytes atomic.Uint64

	mu   sync.Mutex
	runs []run
}

type run struct {
	path    string
	entries int
}

// Bytes returns the size of the entries that have been added.
func (s *Sorter) Bytes() uint64 { return s.bytes.Load() }

// A Buffer adds entries to a [Sorter]. It is not safe for concurrent use.
type Buffer struct {
	sorter  *Sorter
	entries []byte
	starts  []uint32
}

// NewBuffer returns an empty buffer.
func (s *Sorter) NewBuffer() *Buffer { return &Buffer{sorter: s} }

func keyOf(entry []byte) []byte { return entry[headerBytes:][:binary.BigEndian.Uint16(entry)] }

func sizeOf(entry []byte) int {
	return headerBytes + int(binary.BigEndian.Uint16(entry)) + int(binary.BigEndian.Uint32(entry[2:]))
}

// Add copies an entry, whose key must be shorter than 64 KiB.
func (b *Buffer) Add(key, value []byte) error {
	size := headerBytes + len(key) + len(value)
	if len(b.entries)+size > b.sorter.RunBytes {
		if err := b.Flush(); err != nil {
			return err
		}
	}
	b.sorter.bytes.Add(uint64(size))
	b.starts = append(b.starts, uint32(len(b.entries)))
	b.entries = binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint16(b.entries, uint16(len(key))), uint32(len(value)))
	b.entries = append(append(b.entries, key...), value...)
	return nil
}

// Flush writes the buffered entries as one run.
func (b *Buffer) Flush() error {
	if len(b.starts) == 0 {
		return nil
	}
	entries, starts := b.entries, b.starts
	b.entries, b.starts = entries[:0], starts[:0]
	slices.SortFunc(starts, func(x, y uint32) int { return bytes.Compare(keyOf(entries[x:]), keyOf(entries[y:])) })
	return b.sorter.writeRun(func(write func(entry []byte) error) (err error) {
		for i := 0; i < len(starts) && err == nil; i++ {
			entry := entries[starts[i]:]
			err = write(entry[:sizeOf(entry)])
		}
		return err
	})
}

// writeRun adds a run with the entries that fill writes in ascending order.
func (s *Sorter) writeRun(fill func(write func(entry []byte) error) error) error {
	file, err := os.CreateTemp(s.Dir, "run")
	if err != nil {
		return err
	}
	added, out := run{path: file.Name()}, bufio.NewWriterSize(file, bufferBytes)
	err = fill(func(entry []byte) error {
		added.entries++
		_, err := out.Write(entry)
		return err
	})
	s.mu.Lock()
	s.runs = append(s.runs, added)
	s.mu.Unlock()
	return errors.Join(err, out.Flush(), file.Close())
}

// Merge calls fn with all flushed entries in ascending order, and deletes the runs. fn must not retain its arguments. Many runs take
// several passes, so Merge calls check often during each of them, and stops if that fails. No buffer may be used meanwhile.
func (s *Sorter) Merge(check func() error, fn func(key, value []byte) error) error {
	for len(s.runs) > maxOpenRuns {
		count := min(maxOpenRuns, len(s.runs)-maxOpenRuns+1)
		some := s.runs[:count]
		s.runs = s.runs[count:]
		if err := s.writeRun(func(write func([]byte) error) error { return mergeRuns(some, check, write) }); err != nil {
			return err
		}
	}
	return mergeRuns(s.runs, check, func(entry []byte) error {
		key := keyOf(entry)
		return fn(key, entry[headerBytes+len(key):])
	})
}

func mergeRuns(runs []run, check func() error, fn func(entry []byte) error) (err error) {
	var files []*os.File
	defer func() {
		for _, file := range files {
			err = errors.Join(err, file.Close(), os.Remove(file.Name()))
		}
	}()
	var readers readerHeap
	for _, r := range runs {
		file, err := os.Open(r.path)
		if err != nil {
			return err
		}
		files, readers = append(files, file), append(readers, &reader{in: bufio.NewReaderSize(file, bufferBytes), left: r.entries})
		if err := readers[len(readers)-1].readNext(); err != nil {
			return err
		}
	}
	heap.Init(&readers)
	for unchecked := checkBytes; len(readers) > 0 && err == nil; {
		first := readers[0]
		if unchecked += len(first.entry); unchecked > checkBytes {
			unchecked, err = 0, check()
		}
		if err == nil {
			err = fn(first.entry)
		}
		if first.left == 0 {
			heap.Pop(&readers)
		} else if err == nil {
			err = first.readNext()
			heap.Fix(&readers, 0)
		}
	}
	return err
}

// maxEntryBytes bounds the memory that a damaged length can claim.
const maxEntryBytes = 2 << 20

// reader holds the next entry of a run.
type reader struct {
	in         *bufio.Reader
	entry, key []byte
	left       int // entries after this one; a run that ends earlier is an error
}

func (r *reader) readNext() error {
	header, err := r.in.Peek(headerBytes)
	if err == nil && sizeOf(header) > maxEntryBytes {
		err = errors.New("an entry is too large")
	}
	if err == nil {
		r.entry = slices.Grow(r.entry[:0], sizeOf(header))[:sizeOf(header)]
		_, err = io.ReadFull(r.in, r.entry)
	}
	if err != nil {
		return fmt.Errorf("read a temporary file: %w", err)
	}
	r.key, r.left = keyOf(r.entry), r.left-1
	return nil
}

// readerHeap implements [heap.Interface].
type readerHeap []*reader

func (h *readerHeap) Len() int           { return len(*h) }
func (h *readerHeap) Less(i, j int) bool { return bytes.Compare((*h)[i].key, (*h)[j].key) < 0 }
func (h *readerHeap) Swap(i, j int)      { (*h)[i], (*h)[j] = (*h)[j], (*h)[i] }
func (*readerHeap) Push(any)             { panic("readers are only removed") }

func (h *readerHeap) Pop() any {
	*h = (*h)[:len(*h)-1]
	return nil
}
