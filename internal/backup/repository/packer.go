package repository

import (
	"bytes"
	"context"

	"github.com/klauspost/compress/zstd"

	"github.com/starling-kv/starling/internal/backup"
)

// packer collects records into packs and stores them.
type packer struct {
	*creation

	update  *backup.Update
	out     bytes.Buffer
	zstd    *zstd.Encoder
	raw     int // uncompressed size of the current pack
	records int
	written uint64
}

func (p *packer) add(ctx context.Context, r backup.Record) (err error) {
	if p.zstd == nil {
		p.zstd, err = zstd.NewWriter(&p.out, zstd.WithEncoderConcurrency(1))
	} else if p.records == 0 {
		p.zstd.Reset(&p.out)
	}
	if err != nil {
		return err
	}
	if _, err := p.zstd.Write(r.Raw); err != nil {
		return err
	}
	p.records++
	if p.raw += len(r.Raw); p.raw < packBytes {
		return nil
	}
	return p.flush(ctx)
}

// flush stores the current pack, unless it is empty.
func (p *packer) flush(ctx context.Context) error {
	if p.records == 0 {
		return nil
	}
	if err := p.zstd.Close(); err != nil {
		return err
	}
	name, size, err := p.store(ctx, packs, "", p.out.Bytes())
	if err != nil {
		return err
	}
	p.update.Packed(backup.Pack{Name: name, Records: p.records, Bytes: size})
	p.written += size
	p.raw, p.records = 0, 0
	p.out.Reset()
	return nil
}

func (p *packer) close() {
	if p.zstd != nil {
		_ = p.zstd.Close() // unflushed data is discarded
	}
}
