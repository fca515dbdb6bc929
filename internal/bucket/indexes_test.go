package bucket

import (
	"errors"
	"slices"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/internal/index"
)

func mustChange(t *testing.T) func(Table, error) Table {
	t.Helper()
	return func(next Table, err error) Table {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		stored, err := Decode(next.Append(nil))
		if err != nil || stored.Digest() != next.Digest() {
			t.Fatalf("the table does not survive its encoding: %v", err)
		}
		return stored
	}
}

var emailIndex = index.Definition{Bucket: "users", Name: "email", Pointer: "/email", Type: index.String}

func TestIndexLife(t *testing.T) {
	must := mustChange(t)
	plain := must(Table{}.Put("users", Change{}, 1, begin))
	created := must(plain.CreateIndex(emailIndex))
	if must(created.CreateIndex(emailIndex)).Digest() != created.Digest() {
		t.Error("the same definition again changes the table")
	}
	other := emailIndex
	other.Pointer = "/mail"
	if _, err := created.CreateIndex(other); !errors.Is(err, ErrRefused) {
		t.Errorf("another definition: %v", err)
	}
	if changed := must(plain.Put("users", Change{Properties: Properties{N: 5}}, 2, begin)); len(changed.Merge(created).Indexes()) != 1 {
		t.Error("a concurrent change of the properties drops the index")
	}
	dropped := must(created.DropIndex("users", "email"))
	if created.version() <= linkedVersion || dropped.version() != plain.version() {
		t.Errorf("versions %d and %d: release 0.8 must read only the second", created.version(), dropped.version())
	}
	if len(dropped.Merge(created).Indexes())+len(must(created.Delete("users", 3, 1, begin)).Merge(created).Indexes()) > 0 {
		t.Error("a dropped index returns")
	}
	if again := must(dropped.CreateIndex(emailIndex)).Merge(created).Indexes(); len(again) != 1 || again[0].ID == created.Indexes()[0].ID {
		t.Errorf("created again: %v", again)
	}
	a, b := created.Merge(must(plain.CreateIndex(other))), must(plain.CreateIndex(other)).Merge(created)
	if len(a.Indexes()) != 1 || !slices.Equal(a.Indexes(), b.Indexes()) || len(must(a.DropIndex("users", "email")).Indexes()) > 0 {
		t.Errorf("after concurrent creations: %v and %v", a.Indexes(), b.Indexes())
	}
	for i := range index.MaxPerBucket - 1 {
		other.Name = strconv.Itoa(i)
		created = must(created.CreateIndex(other))
	}
	other.Name = "surplus"
	if _, err := created.CreateIndex(other); !errors.Is(err, ErrRefused) {
		t.Errorf("one index too many: %v", err)
	}
}
