//go:build e2e

package stalldisk

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster"
)

func writeAndSync(dir string) error {
	f, err := os.Create(filepath.Join(dir, "file"))
	if err != nil {
		return err
	}
	_, err = f.WriteString("data")
	return errors.Join(err, f.Sync(), f.Close())
}

// A stall holds up the syncs of this disk and of no other. Close cleans up even after an interruption in mid-stall.
func TestStallAndClose(t *testing.T) {
	if err := checkMachine(); err != nil {
		t.Skip(err)
	}
	parent := t.TempDir()
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	d, err := New(ctx, parent)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(writeAndSync(d.Dir()), devcluster.Suspend(d.PID()), writeAndSync(t.TempDir())); err != nil {
		t.Error(err)
	}
	synced := make(chan error, 1)
	go func() { synced <- writeAndSync(d.Dir()) }()
	<-time.After(300 * time.Millisecond)
	if len(synced) > 0 {
		t.Error("a sync returned during the stall")
	}
	if err := errors.Join(devcluster.Resume(d.PID()), <-synced, devcluster.Suspend(d.PID())); err != nil {
		t.Error(err)
	}
	interrupt()
	if err := d.Close(ctx); err != nil {
		t.Error(err)
	}
	if left, err := os.ReadDir(parent); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
}
