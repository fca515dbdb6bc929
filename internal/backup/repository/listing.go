package repository

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
)

// This file lists only the new segments of a repository. A week has 120,000 segments, and a standby polls every few seconds.

const (
	// listTimeout is far below the time for which a backend retries, so that an unreachable repository is reported soon.
	listTimeout  = 10 * time.Second
	namesPerPage = 1000
)

// listMarks holds, by chain, the name after which a listing begins. The names in this file omit segmentDir.
type listMarks map[string]string

func (m listMarks) skipThrough(chain string, number uint64) {
	m[chain] = fmt.Sprintf("%s-%010d", chain, number+1)
}

func (m listMarks) findMark(name string) string {
	chain, _, _ := strings.Cut(name, "-")
	return m[chain]
}

// listNewSegments is like [Repository.listSegments], but omits the sizes, and the segments before the marks.
func listNewSegments(ctx context.Context, backend Backend, chain string, marks listMarks) (_ map[string][]segmentFile, err error) {
	var files []File
	add := func(name string) {
		if strings.HasPrefix(name, chain) && name > marks.findMark(name) && storedName.MatchString(name) {
			files = append(files, File{Name: segmentDir + name})
		}
	}
	switch b := backend.(type) {
	case Dir:
		err = b.visitSegmentNames(ctx, add)
	case *Bucket:
		err = b.visitSegmentNames(ctx, chain, marks, add)
	default:
		var all []File
		all, err = b.List(ctx, segmentDir+chain)
		for _, f := range all {
			add(strings.TrimPrefix(f.Name, segmentDir))
		}
	}
	if err != nil {
		return nil, fmt.Errorf("list %v: %w", backend, err)
	}
	slices.SortFunc(files, compareNames)
	return groupSegments(slices.Compact(files)), nil
}

// visitSegmentNames must read the whole directory, but neither sorts the names nor examines the files.
func (d Dir) visitSegmentNames(ctx context.Context, visit func(string)) error {
	dir, err := os.Open(d.path(segmentDir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	defer dir.Close() //nolint:errcheck // only read from
	for ctx.Err() == nil {
		names, err := dir.Readdirnames(namesPerPage)
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		for _, name := range names {
			visit(name)
		}
	}
	return ctx.Err()
}

// visitSegmentNames skips the names before the marks if the store lists in order. It may visit a name twice.
func (b *Bucket) visitSegmentNames(ctx context.Context, chain string, marks listMarks, visit func(string)) error {
	if !b.isUnsorted.Load() {
		if err := b.visitSortedNames(ctx, chain, marks, visit); err != nil || !b.isUnsorted.Load() {
			return err
		}
	}
	all, err := b.List(ctx, segmentDir+chain)
	for _, f := range all {
		visit(strings.TrimPrefix(f.Name, segmentDir))
	}
	return err
}

// visitSortedNames jumps to a chain's mark whenever a page ends before it. It stops if the store does not list in order.
func (b *Bucket) visitSortedNames(ctx context.Context, chain string, marks listMarks, visit func(string)) (err error) {
	dir, last := b.prefix+segmentDir, chain
	for count := namesPerPage; count == namesPerPage && err == nil; {
		options := minio.ListObjectsOptions{Prefix: dir + chain, StartAfter: dir + max(last, marks.findMark(last)), Recursive: true}
		page, cancel := context.WithTimeout(ctx, listTimeout)
		err = b.withRetries(page, "list "+segmentDir, func() error {
			count = 0
			previous := options.StartAfter
			for o := range b.client.ListObjectsIter(page, b.name, options) {
				if o.Err != nil {
					return o.Err
				}
				if o.Key < previous { // also if the store ignores StartAfter, which would cause an endless loop
					b.isUnsorted.Store(true)
					break
				}
				previous, last, count = o.Key, strings.TrimPrefix(o.Key, dir), count+1
				if visit(last); count == namesPerPage {
					break
				}
			}
			return page.Err()
		})
		cancel()
	}
	return err
}
