package datadir

import (
	"testing"

	"golang.org/x/sys/unix"
)

func TestBlockSize(t *testing.T) {
	for _, tt := range []struct {
		name string
		st   unix.Statfs_t
		want uint64
	}{
		{"equal sizes", unix.Statfs_t{Bsize: 4096, Frsize: 4096}, 4096},
		{"I/O size larger than block size", unix.Statfs_t{Bsize: 1 << 20, Frsize: 4096}, 4096},
		{"kernel reports only Bsize", unix.Statfs_t{Bsize: 4096}, 4096},
	} {
		if got := blockSize(&tt.st); got != tt.want {
			t.Errorf("%s: %d, want %d", tt.name, got, tt.want)
		}
	}
}

func TestIsInMemory(t *testing.T) {
	for path, want := range map[string]bool{"/dev/shm": true, "/proc": false} {
		if got := IsInMemory(path); got != want {
			t.Errorf("%s: got %v", path, got)
		}
	}
}
