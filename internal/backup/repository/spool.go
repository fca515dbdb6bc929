package repository

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/backup"
)

// spoolBytes limits the records that a spool keeps in memory.
const spoolBytes = 8 << 20

// spool sorts records into numbered queues in a scratch file. After the last flush, the queues may be read concurrently.
type spool struct {
	file     *ScratchFile
	buffered int
	queues   []spoolQueue
}

type spoolQueue struct {
	records uint64
	buffer  []byte
	chunks  []int64 // offsets of the compressed entries in the file
}

func newSpool(queues int) (*spool, error) {
	file, err := NewScratchFile()
	return &spool{file: file, queues: make([]spoolQueue, queues)}, err
}

func explainTemporary(err error) error {
	return fmt.Errorf("%w: set TMPDIR to a writable directory with enough free space", err)
}

func (s *spool) addRecord(queue int, r backup.Record) error {
	q := &s.queues[queue]
	before := len(q.buffer)
	q.buffer, q.records = backup.AppendSent(q.buffer, r.Key, r.Digest, r.Raw), q.records+1
	if s.buffered += len(q.buffer) - before; s.buffered < spoolBytes {
		return nil
	}
	return s.flush()
}

func (s *spool) flush() error {
	for i := range s.queues {
		q := &s.queues[i]
		if len(q.buffer) == 0 {
			continue
		}
		q.chunks = append(q.chunks, s.file.Size())
		if err := s.file.Append(compress(q.buffer)); err != nil {
			return err
		}
		q.buffer = nil
	}
	s.buffered = 0
	return nil
}

// readQueue calls fn with the records of a queue, in the order in which they were added.
func (s *spool) readQueue(ctx context.Context, queue int, fn func(backup.Record) error) error {
	for _, offset := range s.queues[queue].chunks {
		data, _, err := s.file.ReadEntry(offset)
		if err != nil {
			return err
		}
		if err := errors.Join(expandChanges(data, fn), ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}
