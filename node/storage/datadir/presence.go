package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
)

// StatRequired returns the state of a file that the node depends on. The error wraps [engine.ErrFileLost] if the file is
// missing, has fewer than minSize bytes, or is another file than original.
//
// original may be nil. Pass it only for a file that the process keeps open: some file systems renumber the others.
func StatRequired(path string, minSize int64, original fs.FileInfo) (fs.FileInfo, error) {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, syscall.ESTALE):
		return nil, fmt.Errorf("%w: %s is missing", engine.ErrFileLost, path)
	case err != nil:
		return nil, err
	case original != nil && !os.SameFile(original, info):
		return nil, fmt.Errorf("%w: %s was replaced", engine.ErrFileLost, path)
	case info.Size() < minSize:
		return nil, fmt.Errorf("%w: %s was truncated", engine.ErrFileLost, path)
	}
	return info, nil
}

// CheckMarker returns an error that wraps [engine.ErrFileLost] if a restart would not find this node's identity at the
// directory's path. If it would find that of another node, the error also wraps [ErrForeign].
func (d *Dir) CheckMarker() error {
	if _, err := StatRequired(filepath.Join(d.path, markerName), 1, nil); err != nil {
		return err
	}
	m, err := readMarker(d.path)
	switch {
	case errors.Is(err, engine.ErrCorrupt), errors.Is(err, engine.ErrFormat):
		return fmt.Errorf("%w: %w", engine.ErrFileLost, err)
	case err == nil && m.NodeID != d.Identity().Node:
		return fmt.Errorf("%w: %s: %w", engine.ErrFileLost, d.path, ErrForeign)
	}
	return err
}

// filesPerRound is roughly how many files of an unchanged folder a [Rotation] selects at a time.
const filesPerRound = 256

// A Rotation limits the cost of checking a large folder often. Removing or replacing a file changes the folder's modification
// time, and then all files are due. Truncating one does not, so the files of an unchanged folder take turns.
type Rotation struct {
	modified time.Time
	round    uint64
}

// NextRound returns a function that reports whether a file is due. count is the number of files in the folder.
func (r *Rotation) NextRound(folder string, count int) (isDue func(id uint64) bool) {
	rounds := uint64(1)
	if info, err := os.Stat(folder); err == nil {
		if info.ModTime().Equal(r.modified) {
			rounds += uint64(count / filesPerRound)
		}
		r.modified = info.ModTime()
	}
	r.round++
	turn := r.round % rounds
	return func(id uint64) bool { return id%rounds == turn }
}
