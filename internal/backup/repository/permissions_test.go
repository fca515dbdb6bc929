package repository_test

import (
	"context"
	"errors"
	"testing"

	"github.com/starling-kv/starling/internal/backup/repository"
)

// denyingStore reports a missing file as a denial, as Amazon S3 does under some policies. It also denies reading one file.
type denyingStore struct {
	repository.Backend

	unreadable string
}

func (s denyingStore) Get(ctx context.Context, name string) ([]byte, error) {
	data, err := s.Backend.Get(ctx, name)
	if err != nil || name == s.unreadable {
		return nil, repository.ErrDenied
	}
	return data, nil
}

func TestGenerationIsNeverOverlooked(t *testing.T) {
	for _, name := range []string{"generation", "backups/generation"} { // release 0.8 could write the second file instead
		dir, c := repository.Dir(t.TempDir()), newFilledCluster()
		v := &repository.Repository{Backend: denyingStore{Backend: dir}}
		c.create(t, v)
		if err := dir.Put(t.Context(), name, []byte("3\n")); err != nil {
			t.Fatal(err)
		}
		if m := c.create(t, v); m.Generation != 3 || m.New == 0 {
			t.Errorf("after damage was noted in %s, a backup has the generation %d and %d new bytes", name, m.Generation, m.New)
		}
		v.Backend = denyingStore{Backend: dir, unreadable: name}
		if _, err := v.Create(t.Context(), c, c.creation()); !errors.Is(err, repository.ErrDenied) {
			t.Errorf("a backup that may not read %s: %v", name, err)
		}
	}
}
