//go:build unix

package repository

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"golang.org/x/sync/errgroup"
)

// The files that root adds to a service user's repository must belong to that user. A new repository stays root's.
func TestRootKeepsOwner(t *testing.T) {
	const service = 65534
	dir := t.TempDir()
	if os.Geteuid() != 0 || os.Chown(dir, service, service) != nil {
		t.Skip("root is needed")
	}
	for _, c := range []struct {
		path  string
		owner uint32
	}{{dir, service}, {filepath.Join(dir, "new", "repository"), 0}} {
		var puts errgroup.Group
		for i := range 16 {
			puts.Go(func() error { return Dir(c.path).Put(t.Context(), fmt.Sprint([]string{"", packDir}[i%2], i), nil) })
		}
		if err := puts.Wait(); err != nil {
			t.Fatal(err)
		}
		err := filepath.Walk(c.path, func(path string, info fs.FileInfo, err error) error {
			if err != nil {
				return err
			}
			if stat, ok := info.Sys().(*syscall.Stat_t); !ok || stat.Uid != c.owner {
				t.Errorf("%s does not belong to user %d", path, c.owner)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}
