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
		{"one size", unix.Statfs_t{Bsize: 4096, Frsize: 4096}, 4096},
		{"read in larger pieces than counted in", unix.Statfs_t{Bsize: 1 << 20, Frsize: 4096}, 4096},
		{"a kernel that tells one alone", unix.Statfs_t{Bsize: 4096}, 4096},
	} {
		if got := blockSize(&tt.st); got != tt.want {
			t.Errorf("%s: %d, want %d", tt.name, got, tt.want)
		}
	}
}
