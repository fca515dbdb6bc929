package storage_test

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
)

func TestStepIsAtomic(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	step := func(run func(*storage.Tx) error) error {
		done := make(chan error, 1)
		if err := s.SubmitStep(storage.Step{Sync: true, Run: run, Done: func(err error) { done <- err }}); err != nil {
			return err
		}
		return <-done
	}
	fill := func(tx *storage.Tx) error {
		for _, at := range []kv.Slot{slot("a"), hint(7, "a"), slot("b")} {
			old, err := tx.Get(at)
			if err != nil {
				return err
			}
			c, err := put(mint, text(1, 9000), replaceAll)(old, tx.Session())
			if err != nil {
				return err
			}
			tx.Put(at, c)
		}
		tx.SetMeta("fact", []byte("1"))
		return nil
	}
	before := s.Stats().Commits
	if err := step(fill); err != nil {
		t.Fatal(err)
	}
	if n := s.Stats().Commits - before; n != 1 {
		t.Errorf("one step took %d commits, want 1", n)
	}
	refused := errors.New("refused")
	wantError(t, "step", step(func(tx *storage.Tx) error { return errors.Join(fill(tx), refused) }), refused)
	err := step(func(tx *storage.Tx) error {
		tx.Put(slot("c"), storage.Change{Record: mustRecord("x")})
		tx.Put(slot("d"), storage.Change{Record: mustGet(t, s, slot("a"))})
		return nil
	})
	wantError(t, "a step with a missing value", err, storage.ErrMissingBlob)
	for name, want := range map[string]int{"a": 1, "b": 1, "c": 0, "d": 0} {
		if got, err := values(s, slot(name), mustGet(t, s, slot(name))); err != nil || len(got) != want {
			t.Errorf("%s: %d values, %v, want %d", name, len(got), err, want)
		}
	}
	if got, err := s.GetMeta("fact"); err != nil || string(got) != "1" {
		t.Errorf("metadata = %q, %v", got, err)
	}
	checkTrees(t, s, 3)
}

// If one transaction writes a record twice, the large value that the first write added must still be readable
// after the second.
func TestStepKeepsValues(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	done := make(chan error, 1)
	err := s.SubmitStep(storage.Step{Sync: true, Done: func(err error) { done <- err }, Run: func(tx *storage.Tx) error {
		for _, seed := range []uint64{1, 2} {
			old, err := tx.Get(slot("a"))
			if err != nil {
				return err
			}
			c, err := put(mint, text(seed, 9000), replaceNone)(old, tx.Session())
			if err != nil {
				return err
			}
			tx.Put(slot("a"), c)
		}
		return nil
	}})
	if err := errors.Join(err, <-done); err != nil {
		t.Fatal(err)
	}
	if got, err := values(s, slot("a"), mustGet(t, s, slot("a"))); err != nil || len(got) != 2 {
		t.Errorf("%d values, %v, want 2", len(got), err)
	}
}
