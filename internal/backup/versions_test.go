package backup_test

import (
	"errors"
	"io"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

const manyFields = 30_000

func makeField(i int) kv.Key {
	return kv.Key{Bucket: "b", Name: "k"}.Of(kv.ItemHash, strconv.Itoa(i%manyFields))
}

func TestLatestVersionWinsAcrossRuns(t *testing.T) {
	v := backup.NewVersions(1, backup.Span{}, spillToMemory)
	for round := range 2 {
		for i := round * manyFields; i < (round+1)*manyFields; i++ {
			v.AddVersion(makeField(i), uint64(i))
		}
		count, previous := 0, kv.Key{}
		err := v.VisitLatest(func(e backup.Entry, position uint64) error {
			if i := int(e.Digest); e.Key.Compare(previous) <= 0 || e.Key != makeField(i) || i/manyFields != round || position != e.Digest+1 {
				t.Fatalf("round %d: %+v at position %d follows %v", round, e, position, previous)
			}
			count, previous = count+1, e.Key
			return nil
		})
		if err != nil || count != manyFields {
			t.Fatalf("%d entries, %v", count, err)
		}
	}
}

// An index that ended at an unreadable block would silently lack records.
func TestUnreadableBlockFailsUpdate(t *testing.T) {
	failure := errors.New("the disk has failed")
	finishUpdate := func(failingLoad int) (loads int, err error) {
		u := backup.NewUpdate(backup.NewVersions(1, backup.Span{}, func(block []byte) backup.LoadBlock {
			load := spillToMemory(block)
			return func() ([]byte, error) {
				if loads++; loads == failingLoad {
					return nil, failure
				}
				return load()
			}
		}))
		for i := range manyFields {
			u.AddRecord(backup.Record{Key: makeField(i), Digest: 1})
		}
		u.AddPack(backup.Pack{})
		_, _, err = u.Finish(new(backup.Manifest), io.Discard)
		return loads, err
	}
	loads, err := finishUpdate(0)
	if err != nil {
		t.Fatal(err)
	}
	for _, failing := range []int{1, loads / 2, loads} {
		if _, err := finishUpdate(failing); !errors.Is(err, failure) {
			t.Errorf("load %d of %d failed, and the update returned %v", failing, loads, err)
		}
	}
}
