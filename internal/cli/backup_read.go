package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
)

// readChunkBytes is how many bytes of records are read from an owner before fn gets them. fn may store
// them, and a store may take minutes; the owner would not wait for so long to send the rest.
const readChunkBytes = 8 << 20

// Read implements [vault.Source]. After an owner has failed, the partitions must be looked at
// again: another owner may lack what this one had merged.
func (s *Cluster) Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) error {
	var deliverMu sync.Mutex // of the owners that are read at once
	var failed error         // the first error of fn
	deliver := func(records []backup.Record) error {
		deliverMu.Lock()
		defer deliverMu.Unlock()
		for _, r := range records {
			if failed == nil {
				failed = fn(r)
			}
		}
		return failed
	}
	left, err := callOwners(ctx, s.router, wants, partitionOf, partitionsPerRequest, func(ctx context.Context, o AdminEndpoint, batch []backup.Want) error {
		for rest := newRecordCursor(s, batch); len(rest.wants) > 0; {
			if err := s.checkMergedBy(o, rest.wants); err != nil {
				return err
			}
			records, err := rest.readChunk(ctx, o)
			if err != nil {
				return err
			}
			if err := deliver(records); err != nil {
				return err
			}
		}
		return nil
	})
	switch {
	case failed != nil:
		return failed
	case len(left) > 0 && !errors.Is(err, repository.ErrAgain):
		return fmt.Errorf("%w: %w", repository.ErrAgain, err)
	}
	return err
}

// recordCursor is what is still to be read of one owner.
type recordCursor struct {
	*Cluster

	wants     []backup.Want
	delivered map[kv.Key]bool // records of the first leaf of wants that were read
}

func newRecordCursor(s *Cluster, wants []backup.Want) *recordCursor {
	return &recordCursor{Cluster: s, wants: slices.Clone(wants)}
}

// readChunk reads a portion, and ends the answer of the owner there.
func (r *recordCursor) readChunk(ctx context.Context, o AdminEndpoint) (out []backup.Record, err error) {
	// A node rests while it has clients, and says nothing then.
	body, err := OpenStreamWithin(ctx, backupRequestTimeout, o.URL+"/backup/records"+wantsQuery(r.wants))
	if err != nil {
		return nil, err
	}
	defer body.Close() //nolint:errcheck // read to its end, or given up
	records := backup.NewReader(body)
	for size := 0; size < readChunkBytes; {
		record, err := records.NextSent()
		switch {
		case errors.Is(err, io.EOF):
			r.wants = nil
			return out, nil
		case errors.Is(err, io.ErrUnexpectedEOF):
			return nil, WithExitCode(ExitNoResponse, fmt.Errorf("what it sends broke off: %w", err))
		case err != nil:
			return nil, err
		}
		if known, err := r.advanceTo(record.Key); known || err != nil {
			if err != nil {
				return nil, err
			}
			continue
		}
		record.Raw = bytes.Clone(record.Raw)
		out, size = append(out, record), size+len(record.Raw)
	}
	return out, nil
}

// advanceTo drops the leaves before that of a key: owners send leaves in order. It reports whether
// the record of the key was read before.
func (r *recordCursor) advanceTo(key kv.Key) (known bool, err error) {
	for partition := r.PartitionOf(key); len(r.wants) > 0; r.delivered = nil {
		w := &r.wants[0]
		if w.Partition == partition && len(w.Leaves) > 0 && w.Leaves[0] == key.Leaf() {
			if known = r.delivered[key]; r.delivered == nil {
				r.delivered = make(map[kv.Key]bool)
			}
			r.delivered[key] = true
			return known, nil
		}
		if w.Partition == partition && len(w.Leaves) > 0 {
			w.Leaves = w.Leaves[1:]
		} else {
			r.wants = r.wants[1:]
		}
	}
	return false, fmt.Errorf("it sends %v, for which it was not asked", key)
}
