package repository

import (
	"errors"
	"runtime"
	"syscall"
	"testing"
)

// Backups work on a file system that cannot sync directories. /proc refuses a sync in the same way as CIFS.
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
