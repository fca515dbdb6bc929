package repository

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/starling-kv/starling/internal/backup"
)

// spoolBytes limits the records that a spool keeps in memory.
const spoolBytes = 8 << 20

// spool sorts records into numbered queues in a temporary file. The file is compressed and encrypted like the repository, and has
// no name, so a killed process leaves nothing behind. After the last flush, the queues may be read concurrently.
type spool struct {
	file     *os.File
	key      *Key
	suffix   string // tells [Key.decrypt] whether the chunks are encrypted
	size     int64
	buffered int
	queues   []spoolQueue
}

type spoolQueue struct {
	records uint64
	buffer  []byte
	chunks  []spoolChunk
}

type spoolChunk struct {
	offset int64
	length int
}

func newSpool(key *Key, queues int) (*spool, error) {
	file, err := os.CreateTemp("", "starling-fold-")
	if err != nil {
		return nil, explainTemporary(err)
	}
	if err := os.Remove(file.Name()); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &spool{file: file, key: key, queues: make([]spoolQueue, queues)}, nil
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
		data, suffix, err := s.key.encrypt(compress(q.buffer))
		if err != nil {
			return err
		}
		if _, err := s.file.Write(data); err != nil {
			return explainTemporary(err)
		}
		q.buffer, q.chunks = nil, append(q.chunks, spoolChunk{s.size, len(data)})
		s.size, s.suffix = s.size+int64(len(data)), suffix
	}
	s.buffered = 0
	return nil
}

// readQueue calls fn with the records of a queue, in the order in which they were added.
func (s *spool) readQueue(ctx context.Context, queue int, fn func(backup.Record) error) error {
	for _, c := range s.queues[queue].chunks {
		data := make([]byte, c.length)
		if _, err := s.file.ReadAt(data, c.offset); err != nil {
			return err
		}
		data, err := s.key.decrypt(s.file.Name()+s.suffix, data)
		if err != nil {
			return err
		}
		if err := errors.Join(expandChanges(data, fn), ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}
