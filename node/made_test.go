package node

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

// TestLastBackupIsKept: a node knows the last backup after a start, too, and when the one before it
// was made. One whose clock was ahead does not hide the later ones.
func TestLastBackupIsKept(t *testing.T) {
	t.Parallel()
	cfg := configOf(t, 0, 1, nil)
	n := startNode(t, cfg)
	waitReady(t, n)
	if last, err := n.LastBackup(); last != nil || err != nil {
		t.Errorf("before the first: %+v, %v", last, err)
	}
	first := time.Now().Add(-24 * time.Hour).UTC()
	for _, made := range []schema.BackupMade{
		{Time: first, Whole: true}, {Time: first.Add(-time.Hour)}, {Time: time.Now().AddDate(1, 0, 0)},
	} {
		if err := n.Backups().Made(made); err != nil {
			t.Fatal(err)
		}
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	n = startNode(t, cfg)
	last, err := n.LastBackup()
	if err != nil || last == nil || last.Before == nil {
		t.Fatalf("after a start: %+v, %v", last, err)
	}
	if last.Whole || time.Since(last.Time).Abs() > time.Minute || !last.Before.Equal(first) {
		t.Errorf("after a start: %+v, %v", last, err)
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
}
