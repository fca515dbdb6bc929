package repository_test

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/releasedata"
)

// A claim of release 0.7 reserves its ID while there is no manifest, and is pruned once it is old.
func TestClaimOfRelease07(t *testing.T) {
	path := releasedata.Unpack(t, "../../../node/storage/badgerengine/testdata/release-c5788b8.tar.gz")
	dir := repository.Dir(filepath.Join(path, "backup"))
	v := &repository.Repository{Backend: dir}
	recorded, err := v.Choose(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	claims, err := dir.List(t.Context(), "claims/")
	if err != nil || len(claims) != 1 {
		t.Fatalf("the archive has the claims %v: %v", claims, err)
	}
	if err := dir.Remove(t.Context(), strings.Replace(claims[0].Name, "claims/", "backups/", 1)); err != nil {
		t.Fatal(err)
	}

	c := newCluster("one")
	c.put(key(0), "v")
	options := c.creation()
	options.Manifest.Time = recorded.Time
	if m, err := v.Create(t.Context(), c, options); err != nil || !strings.HasPrefix(m.ID, recorded.ID+"-") {
		t.Fatalf("got the backup %+v and %v, want an ID after %s", m, err, recorded.ID)
	}
	for days, want := range []int{1, 0} {
		_, err := v.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now().Add(time.Duration(days)*25*time.Hour))
		if claims, _ := dir.List(t.Context(), "claims/"); err != nil || len(claims) != want {
			t.Errorf("%d claims are left after %d days, want %d: %v", len(claims), days, want, err)
		}
	}
}
