package extsort_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/node/storage/internal/extsort"
)

func fillSorter(t *testing.T, entries, runBytes int) *extsort.Sorter {
	t.Helper()
	s := &extsort.Sorter{Dir: t.TempDir(), RunBytes: runBytes}
	buffers := []*extsort.Buffer{s.NewBuffer(), s.NewBuffer()}
	for i, n := range rand.New(rand.NewPCG(1, 2)).Perm(entries) {
		if err := buffers[i%2].Add(fmt.Appendf(nil, "%06d", n), fmt.Append(nil, n)); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(buffers[0].Flush(), buffers[1].Flush()); err != nil {
		t.Fatal(err)
	}
	return s
}

func TestMergeSortsAnyNumberOfRuns(t *testing.T) {
	for _, c := range []struct{ entries, runBytes int }{{0, 100}, {1, 100}, {1000, 1 << 20}, {129, 1}, {3000, 100}} {
		s, next := fillSorter(t, c.entries, c.runBytes), 0
		err := s.Merge(func() error { return nil }, func(key, value []byte) error {
			if string(key) != fmt.Sprintf("%06d", next) || string(value) != strconv.Itoa(next) {
				return fmt.Errorf("entry %d is %s=%s", next, key, value)
			}
			next++
			return nil
		})
		if left, _ := os.ReadDir(s.Dir); err != nil || next != c.entries || len(left) > 0 {
			t.Errorf("%+v: got %d entries and %v, and %d files are left", c, next, err, len(left))
		}
	}
}

func TestMergeNoticesATruncatedRun(t *testing.T) {
	s := fillSorter(t, 2, 1<<20)
	files, _ := filepath.Glob(filepath.Join(s.Dir, "*"))
	if err := os.Truncate(files[0], 0); err != nil {
		t.Fatal(err)
	}
	if s.Merge(func() error { return nil }, func(_, _ []byte) error { return nil }) == nil {
		t.Error("an entry was lost without an error")
	}
}
