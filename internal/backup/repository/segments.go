package repository

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/backup"
)

// The directories of segments and of their packs. Those packs are kept apart from packDir, because the prune command of
// release 0.5 would remove them there.
const (
	segmentDir = "segments/"
	changeDir  = "changes/"
)

// segmentsPerLoad is the number of segments that are downloaded concurrently. A day has about 17,000, so the store's latency matters.
const segmentsPerLoad = 16

// segmentFile is a stored segment. A listing yields all fields but readAt, so that listing and pruning download hardly any segment.
type segmentFile struct {
	backup.Link

	oldest, ended time.Time
	readAt        time.Time // see [Position.ReadAt]; zero until it is loaded
	size          int64
	stored        time.Time // by the store's clock
}

// formatSegmentPrefix returns the part of a segment's file name that precedes its hash.
func formatSegmentPrefix(s *backup.Segment) string {
	return fmt.Sprintf("%s-%010d-%d-%d_", s.Previous.Chain, s.Previous.Number+1, s.Oldest().UnixMilli(), s.Ended.UnixMilli())
}

// formatChangePrefix is like formatSegmentPrefix for a pack whose snapshot began at the given time.
func formatChangePrefix(chain string, began time.Time) string {
	return fmt.Sprintf("%s-%d_", chain, began.UnixMilli())
}

// scanPrefix parses the fields of a file's name, and reports whether it has them.
func scanPrefix(f File, format string, fields ...any) bool {
	_, err := fmt.Sscanf(strings.ReplaceAll(idOf(f.Name), "-", " "), format, fields...)
	return err == nil
}

// listSegments returns the segments of each chain in order. If chain is not empty, it lists only that one.
func (v *Repository) listSegments(ctx context.Context, chain string) (map[string][]segmentFile, error) {
	files, err := v.listFiles(ctx, segmentDir+chain)
	return groupSegments(files), err
}

func groupSegments(files []File) map[string][]segmentFile {
	chains := make(map[string][]segmentFile)
	for _, f := range files {
		s := segmentFile{Link: backup.Link{File: f.Name}, size: f.Size, stored: f.Time}
		var oldest, ended int64
		if scanPrefix(f, "%s %d %d %d", &s.Chain, &s.Number, &oldest, &ended) {
			s.oldest, s.ended = time.UnixMilli(oldest).UTC(), time.UnixMilli(ended).UTC()
			chains[s.Chain] = append(chains[s.Chain], s)
		}
	}
	return chains
}

// loadedSegment is the decrypted content of a segment file.
type loadedSegment struct {
	segmentFile

	data []byte
}

// loadSegments yields the segments in order, each with the error from loading it.
func (v *Repository) loadSegments(ctx context.Context, files []segmentFile) iter.Seq2[loadedSegment, error] {
	return func(yield func(loadedSegment, error) bool) {
		for some := range slices.Chunk(files, segmentsPerLoad) {
			data, errs := make([][]byte, len(some)), make([]error, len(some))
			var loads sync.WaitGroup
			for i, f := range some {
				loads.Go(func() { data[i], errs[i] = v.loadFile(ctx, f.File) })
			}
			loads.Wait()
			for i, f := range some {
				if !yield(loadedSegment{f, data[i]}, errs[i]) {
					return
				}
			}
		}
	}
}

// expandSegment decompresses a segment, and calls fn with its first line and its own records.
func expandSegment(data []byte, space backup.Space, fn func(*backup.Segment, *backup.Reader) error) error {
	in, err := decompress(data)
	if err != nil {
		return err
	}
	defer in.Close() //nolint:errcheck // it reads from memory
	s, records, err := backup.ReadSegment(in, space)
	if err != nil {
		return err
	}
	return fn(s, records)
}

// readSegmentPacks calls fn with the records that a segment keeps in packs.
func (v *Repository) readSegmentPacks(ctx context.Context, s *backup.Segment, space backup.Space, fn func(backup.Record) error) error {
	partitions := make(map[string][]int)
	for _, c := range s.Changes {
		for _, name := range c.Packs {
			partitions[name] = append(partitions[name], c.Partition)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(partitions)) {
		data, err := v.loadFile(ctx, name)
		if err != nil {
			return err
		}
		err = expandChanges(data, func(r backup.Record) error {
			if !slices.Contains(partitions[name], space.Partition(r.Key)) {
				return nil
			}
			return fn(r)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// expandChanges decompresses records in the format of [backup.AppendSent], and calls fn with each.
func expandChanges(data []byte, fn func(backup.Record) error) error {
	in, err := decompress(data)
	if err != nil {
		return err
	}
	defer in.Close() //nolint:errcheck // it reads from memory
	return backup.NewReader(in).VisitSent(fn)
}
