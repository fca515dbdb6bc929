package repository

import (
	"errors"
	"runtime"
	"syscall"
	"testing"
)

// TestFoldersNeedNoSync: a file system that syncs no directories keeps backups all the same.
// The file system under /proc refuses a sync as CIFS does.
func TestFoldersNeedNoSync(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("/proc is needed")
	}
	if err := syncDir("/proc/self"); err != nil {
		t.Error(err)
	}
	if err := syncDir(t.TempDir() + "/none"); !errors.Is(err, syscall.ENOENT) {
		t.Error(err)
	}
}
