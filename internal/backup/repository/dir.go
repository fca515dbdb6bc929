package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// Dir is a [Backend] in a local directory. Only the owner can read its files.
type Dir string

// partialSuffix ends the names of temporary files. No backup refers to such a file.
const partial = ".partial"

// Put implements [Backend].
func (d Dir) Put(ctx context.Context, name string, data []byte) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	path := d.path(name)
	if err := makeDir(filepath.Dir(path)); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(path), "*"+partial) // created with mode 0600
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	if err == nil {
		err = f.Sync()
	}
	err = errors.Join(err, f.Close())
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name()) // if this fails, a later backup removes the file
		return noRoom(err)
	}
	return syncDir(filepath.Dir(path))
}

// explainDiskFull adds a remedy to err if the disk is full.
func noRoom(err error) error {
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		return fmt.Errorf("%w: make room there, perhaps with starling backup prune; the same command goes on from here", err)
	}
	return err
}

// makeDir creates a directory and its parents durably.
func makeDir(path string) error {
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	parent := filepath.Dir(path)
	if err := makeDir(parent); err != nil {
		return err
	}
	if err := os.Mkdir(path, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return syncDir(parent)
}

// syncDir makes the entries of a directory durable. It ignores the error of file systems such as CIFS, which
// cannot sync directories and leave that to the server.
func syncDir(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	err = dir.Sync()
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
		err = nil
	}
	return errors.Join(err, dir.Close())
}

// RemovePartial implements [Backend].
func (d Dir) Tidy(before time.Time) error {
	var errs []error
	for _, folder := range []string{"", packs, indexes, manifests} {
		files, err := os.ReadDir(d.path(folder))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, err)
		}
		for _, f := range files {
			number, is := strings.CutSuffix(f.Name(), partial)
			info, err := f.Info()
			if is && strings.Trim(number, "0123456789") == "" && err == nil && info.ModTime().Before(before) {
				errs = append(errs, os.Remove(d.path(folder+f.Name())))
			}
		}
	}
	return errors.Join(errs...)
}

// Get implements [Backend].
func (d Dir) Get(ctx context.Context, name string) ([]byte, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	b, err := os.ReadFile(d.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w: %s", ErrNoFile, d.path(name))
	}
	return b, err
}

// List implements [Backend].
func (d Dir) List(ctx context.Context, prefix string) ([]File, error) {
	var out []File
	root := d.path(prefix[:strings.LastIndexByte(prefix, '/')+1])
	err := filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		switch {
		case errors.Is(err, fs.ErrNotExist):
			return nil
		case errors.Is(err, fs.ErrPermission) && path != root:
			return fs.SkipDir // another program's directory, which holds no backup files
		case err != nil:
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		case e.IsDir() || strings.HasSuffix(path, partial):
			return nil
		}
		relative, err := filepath.Rel(string(d), path)
		if err != nil {
			return err
		}
		name := filepath.ToSlash(relative)
		if !strings.HasPrefix(name, prefix) {
			return nil
		}
		info, err := e.Info()
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil {
			out = append(out, File{Name: name, Size: info.Size(), Time: info.ModTime()})
		}
		return err
	})
	slices.SortFunc(out, func(a, b File) int { return cmp.Compare(a.Name, b.Name) })
	return out, err
}

// Remove implements [Backend].
func (d Dir) Remove(_ context.Context, name string) error {
	err := os.Remove(d.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

func (d Dir) path(name string) string { return filepath.Join(string(d), filepath.FromSlash(name)) }

// String implements [Backend].
func (d Dir) String() string { return string(d) }
