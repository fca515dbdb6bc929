package datacmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
)

// fileTree lists the files below a directory, each of which maps to a key in one bucket.
type fileTree struct {
	root       string // absolute path of the directory, with symbolic links resolved
	bucket     string
	files      []regularFile
	bytes      int64
	symlinks   int
	special    int              // number of sockets, devices and other special files
	unreadable []unreadablePath // paths that could not be read, mostly directories
}

// unreadablePath is a file or directory that could not be read, and whose contents are therefore unknown.
type unreadablePath struct {
	Path  string `json:"path"`
	Error string `json:"error"`
}

// regularFile is one file of a fileTree. Its path is relative to the root and uses forward slashes.
type regularFile struct {
	path string
	size int64
}

// scanDirectory lists the regular files below dir. If bucket is empty, the bucket is named after the
// directory. The directory itself may be a symbolic link, but links below it are not followed. Unreadable
// paths are recorded and do not stop the scan.
func scanDirectory(ctx context.Context, dir, bucket string) (*fileTree, error) {
	named, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	if bucket == "" {
		bucket = bucketFor(filepath.Base(named))
	}
	if err := (kv.Key{Bucket: bucket, Name: "x"}).Validate(); err != nil {
		return nil, base.Usagef("--bucket: %w", err)
	}
	root, err := filepath.EvalSymlinks(named)
	if err != nil {
		return nil, base.Usagef("%s cannot be read: %w", named, err)
	}
	if info, err := os.Stat(root); err != nil || !info.IsDir() {
		return nil, base.Usagef("%s is not a directory", named)
	}
	t := &fileTree{root: root, bucket: bucket}
	err = filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err == nil {
			err = t.addEntry(path, d)
		}
		if err != nil {
			t.unreadable = append(t.unreadable, unreadablePath{path, withoutPath(err).Error()})
		}
		return ctx.Err()
	})
	return t, err
}

// withoutPath strips the path from a file system error, for output that already shows the path.
func withoutPath(err error) error {
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		return e.Err
	}
	return err
}

// checkComplete returns an error if part of the directory was unreadable, or if the directory contains no
// files.
func (t *fileTree) checkComplete() error {
	switch {
	case len(t.unreadable) > 0:
		return fmt.Errorf("part of the directory was skipped because it cannot be read: %s: %s", t.unreadable[0].Path, t.unreadable[0].Error)
	case len(t.files) == 0 && t.symlinks > 0:
		return fmt.Errorf("%s contains only symbolic links, which are not followed: give their target directory instead", t.root)
	case len(t.files) == 0:
		return fmt.Errorf("%s contains no files", t.root)
	}
	return nil
}

func (t *fileTree) addEntry(path string, d fs.DirEntry) error {
	switch mode := d.Type(); {
	case mode.IsDir():
		return nil
	case mode&fs.ModeSymlink != 0:
		t.symlinks++
		return nil
	case !mode.IsRegular():
		t.special++
		return nil
	}
	info, err := d.Info()
	if err != nil {
		return err
	}
	relative, err := filepath.Rel(t.root, path)
	if err != nil {
		return err
	}
	t.files = append(t.files, regularFile{filepath.ToSlash(relative), info.Size()})
	t.bytes += info.Size()
	return nil
}

// bucketFor turns a directory name into a valid bucket name. It returns "" for the root directory.
func bucketFor(name string) string {
	if name == string(filepath.Separator) {
		return ""
	}
	allowed := func(r rune) rune {
		switch {
		case 'a' <= r && r <= 'z', 'A' <= r && r <= 'Z', '0' <= r && r <= '9', r == '.', r == '_', r == '-':
			return r
		}
		return '-'
	}
	name = strings.Map(allowed, name)
	return name[:min(len(name), kv.MaxBucketBytes)]
}

func (t *fileTree) keyFor(f regularFile) kv.Key { return kv.Key{Bucket: t.bucket, Name: f.path} }

// maxFileBytes is the size of the largest file that is read into memory. No cluster accepts a value this
// large.
const maxFileBytes = 64 << 20

func (t *fileTree) readFile(f regularFile) ([]byte, error) {
	if f.size > maxFileBytes {
		return nil, fmt.Errorf("the file has %d bytes, which exceeds the maximum size of a value", f.size)
	}
	return os.ReadFile(filepath.Join(t.root, filepath.FromSlash(f.path)))
}

// forEachFile calls the given function for every file. The argument parallel limits the number of concurrent
// calls. It stops early when ctx is done.
func (t *fileTree) forEachFile(ctx context.Context, parallel int, do func(regularFile)) {
	var workers errgroup.Group
	workers.SetLimit(parallel)
	for _, f := range t.files {
		if ctx.Err() != nil {
			break
		}
		workers.Go(func() error {
			do(f)
			return nil
		})
	}
	_ = workers.Wait() // the workers return no errors
}

// formatChecksum returns the checksum of a value in the form that the cluster reports.
func formatChecksum(data []byte) string { return fmt.Sprintf("xxh64:%016x", xxhash.Sum64(data)) }
