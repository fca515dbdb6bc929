package repository_test

import (
	"errors"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup/repository"
)

// If the segment for the requested time is lost, the one before it must not silently take its place.
func TestLostSegmentIsNotSkipped(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		earlier := f.awaitPoint()
		f.awaitPoint()
		f.writeKeys(0, 5, "only in the lost segment")
		lost, segments := f.awaitPoint(), f.listFiles("segments/")
		f.awaitPoint()
		if err := f.repo.Remove(t.Context(), segments[len(segments)-1].Name); err != nil {
			t.Fatal(err)
		}
		if _, err := f.restoreTo(lost.at); !repository.IsLost(err) {
			t.Errorf("got %v, want a report of the loss", err)
		}
		f.checkMoments(earlier)
	})
}

func TestDamagedLastBackupIsNotSkipped(t *testing.T) {
	runFollowed(t, 5*time.Second, func(t *testing.T, f *followed) { //nolint:thelper // this is the body of the test
		earlier, stopped := f.awaitPoint(), f.stop()
		o := f.creation()
		o.Time = time.Now().Add(time.Minute)
		_, err := f.repo.Create(t.Context(), f.cluster, o)
		if err := errors.Join(stopped, err, f.repo.Put(t.Context(), f.listFiles("backups/")[1].Name, []byte("damage"))); err != nil {
			t.Fatal(err)
		}
		if _, err := f.restoreTo(repository.EndOfTime); !repository.IsLost(err) {
			t.Errorf("got %v, want a report of the damage", err)
		}
		f.checkMoments(earlier)
	})
}
