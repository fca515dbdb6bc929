package storage_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"sort"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

// sizedStep describes a step that writes a key and its first items.
type sizedStep struct {
	key       kv.Key
	kinds     []kv.ItemKind // the items take these in turn
	itemBytes int
}

// listChanges returns the changes that give the key and count items a new value.
func (z *sizedStep) listChanges(tx *storage.Tx, count int, value string) (slots []kv.Slot, changes []storage.Change, err error) {
	mint := minter()
	for i := range count + 1 {
		at := kv.Slot{Key: z.key}
		if i > 0 {
			at.Key = z.key.Of(z.kinds[i%len(z.kinds)], fmt.Sprintf("%0*d", z.itemBytes, i))
		}
		old, err := tx.Get(at)
		if err != nil {
			return nil, nil, err
		}
		c, err := put(mint, []byte(value), replaceAll)(old, tx.Session())
		if err != nil {
			return nil, nil, err
		}
		c.Encoded = kv.AppendRecord(nil, c.Record)
		slots, changes = append(slots, at), append(changes, c)
	}
	return slots, changes, nil
}

// run returns the result of [storage.Tx.CheckSize] for the step or, with commit, of storing it.
func (z *sizedStep) run(t *testing.T, s *storage.Store, count int, value string, commit bool) error {
	t.Helper()
	return storage.Wait(t.Context(), func(done func(error)) error {
		return s.SubmitStep(storage.Step{Done: done, Run: func(tx *storage.Tx) error {
			slots, changes, err := z.listChanges(tx, count, value)
			if err == nil && !commit {
				return tx.CheckSize(len(slots), func(i int) (kv.Slot, storage.Change) { return slots[i], changes[i] })
			}
			for i := range slots {
				tx.Put(slots[i], changes[i])
			}
			return err
		}})
	})
}

// The largest step that the check accepts is stored, and the store refuses one more item.
func TestCheckSizeMatchesStore(t *testing.T) {
	trials.SkipUnlessSlow(t)
	random := rand.New(rand.NewPCG(1, 2))
	for _, kinds := range [][]kv.ItemKind{{kv.ItemHash}, {kv.ItemZSet}, {kv.ItemZSet, kv.ItemSet}} {
		for _, keyBytes := range []int{1, 2 + random.IntN(200), 200 + random.IntN(1800), kv.MaxKeyBytes} {
			// The items are new, replace other scores, or replace values that are stored outside their records.
			for _, old := range []string{"", "1", strings.Repeat("x", kv.InlineLimit+1)} {
				z := sizedStep{kv.Key{Bucket: "b", Name: strings.Repeat("\x00", keyBytes)}, kinds, 4 + random.IntN(1<<random.IntN(11))}
				value := strings.Repeat("0", random.IntN(1<<random.IntN(8))) + strconv.Itoa(2+random.IntN(100))
				disk := memory.New()
				disk.SetMaxBatch(engine.MinMaxBatch + random.IntN(1000))
				s := open(t, disk, options(1))
				findLargest := func() int {
					return sort.Search(engine.MinMaxBatch/(engine.OpOverhead+keyBytes+z.itemBytes), func(n int) bool {
						return errors.Is(z.run(t, s, n+1, value, false), storage.ErrTooLarge)
					})
				}
				if old != "" {
					fillItems(t, s, &z, findLargest()+1, old)
				}
				largest := findLargest()
				name := fmt.Sprintf("%d items of %v under %d bytes, over %d bytes", largest, kinds, keyBytes, len(old))
				wantError(t, name+", and one more", z.run(t, s, largest+1, value, true), storage.ErrTooLarge)
				if err := z.run(t, s, largest, value, true); err != nil {
					t.Errorf("%s: %v", name, err)
				}
			}
		}
	}
}

// fillItems stores the records of a step one by one.
func fillItems(t *testing.T, s *storage.Store, z *sizedStep, count int, value string) {
	t.Helper()
	var slots []kv.Slot
	var changes []storage.Change
	err := storage.Wait(t.Context(), func(done func(error)) error {
		return s.SubmitStep(storage.Step{Done: done, Run: func(tx *storage.Tx) (err error) {
			slots, changes, err = z.listChanges(tx, count, value)
			return err
		}})
	})
	if err != nil {
		t.Fatal(err)
	}
	for i := range slots {
		mustSubmit(t, s, slots[i], false, func(kv.Record, uint64) (storage.Change, error) { return changes[i], nil })
	}
}
