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

// Dir is a directory with backups. Only its owner can read them.
type Dir string

// partial ends the names of files that are being written. Backups have none of them.
const partial = ".partial"

// Put implements [Place].
func (d Dir) Put(ctx context.Context, name string, data []byte) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	path := d.path(name)
	if err := makeDir(filepath.Dir(path)); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(path), "*"+partial) // which nobody else may read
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
		_ = os.Remove(f.Name()) // else a later backup does
		return noRoom(err)
	}
	return syncDir(filepath.Dir(path))
}

// noRoom says what to do about a full disk.
func noRoom(err error) error {
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		return fmt.Errorf("%w: make room there, perhaps with starling backup prune; the same command goes on from here", err)
	}
	return err
}

// makeDir makes a directory with its parents, durably.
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

// syncDir makes the names of new files durable. Some file systems, as CIFS, sync no directories
// and say so: they leave that to the server.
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

// Tidy implements [Place].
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

// Get implements [Place].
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

// List implements [Place].
func (d Dir) List(ctx context.Context, prefix string) ([]File, error) {
	var out []File
	root := d.path(prefix[:strings.LastIndexByte(prefix, '/')+1])
	err := filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		switch {
		case errors.Is(err, fs.ErrNotExist):
			return nil
		case errors.Is(err, fs.ErrPermission) && path != root:
			return fs.SkipDir // a folder of another program: there are none of ours in these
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

// Remove implements [Place].
func (d Dir) Remove(_ context.Context, name string) error {
	err := os.Remove(d.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

func (d Dir) path(name string) string { return filepath.Join(string(d), filepath.FromSlash(name)) }

// String implements [Place].
func (d Dir) String() string { return string(d) }
