package datadir_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

// Each cause gets its own advice, and only the advice for damaged or missing files mentions an empty
// directory.
func TestAdvise(t *testing.T) {
	dir := t.TempDir()
	at := func(err error) error { return &fs.PathError{Op: "open", Path: dir + "/engine/MANIFEST", Err: err} }
	user := "chown -R"
	if os.Getuid() == 0 {
		user = "runs as root"
	}
	for _, c := range []struct {
		err  error
		says string
	}{
		{at(unix.EACCES), user},
		{fmt.Errorf("%w: %w", engine.ErrCorrupt, at(unix.EACCES)), user},
		{errors.New("badger: open 000001.sst: permission denied"), user},
		{at(unix.EROFS), "mount the file system read-write"},
		{at(unix.EIO), "check dmesg"},
		{fmt.Errorf("%w: %w", engine.ErrCorrupt, at(unix.EIO)), "check dmesg"},
		{at(unix.ENOTCONN), "mount it again"},
		{at(unix.ENOLCK), "local disk"},
		{at(unix.EMFILE), "ulimit -n"},
		{at(unix.ENOSPC), "free some space"},
		{engine.ErrDiskFull, "free some space"},
		{datadir.ErrIncomplete, "mount all file systems"},
		{datadir.ErrIncomplete, "keep the data directory"},
		{engine.ErrCorrupt, "keep the data directory"},
		{datadir.ErrInUse, datadir.ErrInUse.Error()},
	} {
		got := datadir.AddAdvice(dir, c.err)
		if !errors.Is(got, c.err) || !strings.Contains(got.Error(), c.says) {
			t.Errorf("%v: %v, want %q", c.err, got, c.says)
		}
		damaged := errors.Is(c.err, datadir.ErrIncomplete) || c.err == engine.ErrCorrupt //nolint:errorlint // must not match a wrapped ErrCorrupt
		if strings.Contains(got.Error(), "empty") != damaged {
			t.Errorf("advice must mention an empty directory if and only if the data is damaged: %v", got)
		}
	}
	if err := datadir.AddAdvice(dir, nil); err != nil {
		t.Error(err)
	}
}
