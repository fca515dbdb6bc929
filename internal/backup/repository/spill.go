package repository

import (
	"bytes"

	"github.com/starling-kv/starling/internal/backup"
)

// spillFile holds the blocks of one large span in a scratch file, which it creates on first use. Without temporary space the blocks
// stay in memory, because a backup must also work in a container whose file system is read-only.
type spillFile struct {
	file *ScratchFile
	err  error
}

// storeBlock is a [backup.Spill].
func (s *spillFile) storeBlock(block []byte) backup.LoadBlock {
	if s.file == nil && s.err == nil {
		s.file, s.err = NewScratchFile()
	}
	var offset int64
	if s.err == nil {
		offset = s.file.Size()
		s.err = s.file.Append(block)
	}
	if s.err != nil {
		kept := bytes.Clone(block)
		return func() ([]byte, error) { return kept, nil }
	}
	return func() ([]byte, error) {
		data, _, err := s.file.ReadEntry(offset)
		return data, err
	}
}

func (s *spillFile) close() {
	if s.file != nil {
		s.file.Close()
	}
}

// spillBufferBytes limits the part of a spillBuffer that stays in memory.
const spillBufferBytes = 1 << 20

// spillBuffer collects a file of unknown size. A buffer that grows by doubling would need up to three times the file's size.
type spillBuffer struct {
	spill  *spillFile
	blocks []backup.LoadBlock
	tail   []byte
	size   int
}

// Write implements [io.Writer].
func (b *spillBuffer) Write(data []byte) (int, error) {
	if b.tail, b.size = append(b.tail, data...), b.size+len(data); len(b.tail) >= spillBufferBytes {
		b.blocks, b.tail = append(b.blocks, b.spill.storeBlock(b.tail)), b.tail[:0]
	}
	return len(data), nil
}

func (b *spillBuffer) readAll() ([]byte, error) {
	all := make([]byte, 0, b.size)
	for _, load := range b.blocks {
		block, err := load()
		if err != nil {
			return nil, err
		}
		all = append(all, block...)
	}
	return append(all, b.tail...), nil
}
