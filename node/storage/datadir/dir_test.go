package datadir_test

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
)

func fixed(id uint64) func() uint64 { return func() uint64 { return id } }

// mustOpenDir opens a directory for a node named anna.
func mustOpenDir(t *testing.T, path string, random func() uint64) *datadir.Dir {
	t.Helper()
	d, err := datadir.Open(path, "anna", random)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	})
	return d
}

func mustClose(t *testing.T, d *datadir.Dir) {
	t.Helper()
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
}

// wantRefusal checks that err matches kind and contains each of words.
func wantRefusal(t *testing.T, err, kind error, words ...string) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("error %v, want %v", err, kind)
	}
	for _, w := range words {
		if !strings.Contains(err.Error(), w) {
			t.Errorf("error %q does not say %q", err, w)
		}
	}
}

func TestDirKeepsItsIdentity(t *testing.T) {
	path := filepath.Join(t.TempDir(), "deep", "data")
	draws := []uint64{0, 42}
	d := mustOpenDir(t, path, func() uint64 { x := draws[0]; draws = draws[1:]; return x })
	want := datadir.Identity{Node: 42, Name: "anna"}
	if got := d.Identity(); got != want {
		t.Errorf("identity of a new directory is %+v, want %+v", got, want)
	}
	want.Cluster = [16]byte{1, 2, 3}
	for range 2 {
		if err := d.BindCluster(want.Cluster); err != nil {
			t.Fatal(err)
		}
	}
	mustClose(t, d)
	mustClose(t, d)
	d = mustOpenDir(t, path, fixed(7))
	if got := d.Identity(); got != want {
		t.Errorf("identity after reopening is %+v, want %+v", got, want)
	}
}

func TestDirRefusesAnotherCluster(t *testing.T) {
	d := mustOpenDir(t, t.TempDir(), fixed(1))
	if err := d.BindCluster([16]byte{1}); err != nil {
		t.Fatal(err)
	}
	wantRefusal(t, d.BindCluster([16]byte{2}), datadir.ErrForeign, "belongs to cluster 01", "another directory")
	if err := d.BindCluster([16]byte{}); err == nil {
		t.Error("BindCluster accepted a zero cluster id")
	}
	if got := d.Identity().Cluster; got != [16]byte{1} {
		t.Errorf("cluster id changed to %x", got)
	}
}

func TestDirRefusesAnotherName(t *testing.T) {
	path := t.TempDir()
	mustClose(t, mustOpenDir(t, path, fixed(1)))
	_, err := datadir.Open(path, "bert", fixed(1))
	wantRefusal(t, err, datadir.ErrForeign, `"anna"`, `"bert"`, "another directory or name")
	if _, err := datadir.Open(path, "", fixed(1)); err == nil {
		t.Error("opened without a name")
	}
}

func TestDirRefusesForeignFiles(t *testing.T) {
	path := t.TempDir()
	if err := os.WriteFile(filepath.Join(path, "photo.jpg"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := datadir.Open(path, "anna", fixed(1))
	wantRefusal(t, err, datadir.ErrForeign, `"photo.jpg"`, "empty directory")
	left, err := os.ReadDir(path)
	if err != nil || len(left) != 1 {
		t.Errorf("the foreign directory has %d files (%v), want only the original one", len(left), err)
	}
}

func TestDirAllowsLostAndFound(t *testing.T) {
	path := t.TempDir()
	if err := os.Mkdir(filepath.Join(path, "lost+found"), 0o700); err != nil {
		t.Fatal(err)
	}
	mustOpenDir(t, path, fixed(1))
}

// A crash during the first start leaves the lock file, and possibly a partial marker file under its temporary
// name.
func TestDirOfACrashedFirstStart(t *testing.T) {
	path := t.TempDir()
	for name, text := range map[string]string{"LOCK": "123\n", "STARLING.tmp": `{"for`} {
		if err := os.WriteFile(filepath.Join(path, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	mustOpenDir(t, path, fixed(1))
}

func TestDirWithInvalidMarker(t *testing.T) {
	tests := []struct {
		name, from, to string
		kind           error
		words          []string
	}{
		{"truncated", "}", "", engine.ErrCorrupt, []string{"backup"}},
		{"no node", `"00000000000000ff"`, `"0000000000000000"`, engine.ErrCorrupt, []string{"the node id or name is missing"}},
		{"bad id", `"00000000000000ff"`, `"xy"`, engine.ErrCorrupt, []string{"16 hexadecimal digits"}},
		{"damaged flag", `"format": 1`, `"format": 1, "emptiee": true`, engine.ErrCorrupt, []string{"emptiee", "--rejoin-empty"}},
		{"later format", `"format": 1`, `"format": 6`, engine.ErrFormat, []string{"format 6", "run the version that wrote it"}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			path := t.TempDir()
			mustClose(t, mustOpenDir(t, path, fixed(255)))
			file := filepath.Join(path, "STARLING")
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			changed := bytes.ReplaceAll(text, []byte(tt.from), []byte(tt.to))
			if bytes.Equal(changed, text) {
				t.Fatalf("marker %s does not contain %s", text, tt.from)
			}
			if err := os.WriteFile(file, changed, 0o600); err != nil {
				t.Fatal(err)
			}
			_, err = datadir.Open(path, "anna", fixed(1))
			wantRefusal(t, err, tt.kind, append(tt.words, file)...)
		})
	}
}

func TestDirInUse(t *testing.T) {
	path := t.TempDir()
	d := mustOpenDir(t, path, fixed(1))
	_, err := datadir.Open(path, "anna", fixed(1))
	wantRefusal(t, err, datadir.ErrInUse, fmt.Sprint("process ", os.Getpid()))
	mustClose(t, d)
	mustOpenDir(t, path, fixed(1))
}

// The lock is released when its process is killed.
func TestDirOfAKilledProcess(t *testing.T) {
	path := t.TempDir()
	child := enginetest.SelfCommand("-test.run=^TestHoldDir$")
	child.Env = append(os.Environ(), "HOLD_DIR="+path)
	out, err := child.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}
	if _, err := out.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	_, err = datadir.Open(path, "anna", fixed(1))
	wantRefusal(t, err, datadir.ErrInUse, "process "+strconv.Itoa(child.Process.Pid))
	if err := child.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	_ = child.Wait()
	mustOpenDir(t, path, fixed(1))
}

// TestHoldDir is the child process of TestDirOfAKilledProcess.
func TestHoldDir(t *testing.T) {
	path := os.Getenv("HOLD_DIR")
	if path == "" {
		t.Skip("runs only as a child process of TestDirOfAKilledProcess")
	}
	mustOpenDir(t, path, fixed(1))
	_, _ = os.Stdout.WriteString("held\n")
	<-time.After(time.Minute) // the parent kills this process; without a timer, the runtime would end it as deadlocked
}

func TestDirKnowsItsEngine(t *testing.T) {
	path := t.TempDir()
	d := mustOpenDir(t, path, fixed(1))
	eng, err := d.EnginePath("badger", "MANIFEST")
	if err != nil {
		t.Fatal(err)
	}
	sentinel := filepath.Join(eng, "MANIFEST")
	if err := errors.Join(os.Mkdir(eng, 0o700), os.WriteFile(sentinel, nil, 0o600), d.MarkEngineOpened("badger")); err != nil {
		t.Fatal(err)
	}
	mustClose(t, d)
	d = mustOpenDir(t, path, fixed(1))
	if _, err := d.EnginePath("badger", "MANIFEST"); err != nil {
		t.Error(err)
	}
	_, err = d.EnginePath("other", "MANIFEST")
	wantRefusal(t, err, datadir.ErrForeign, `"badger"`)
	if err := os.Remove(sentinel); err != nil {
		t.Fatal(err)
	}
	_, err = d.EnginePath("badger", "MANIFEST")
	wantRefusal(t, err, datadir.ErrIncomplete, "MANIFEST")
	wantRefusal(t, err, fs.ErrNotExist)
}

func TestDirSpace(t *testing.T) {
	d := mustOpenDir(t, t.TempDir(), fixed(1))
	free, total, err := d.Space()
	if err != nil || free == 0 || total < free {
		t.Errorf("%d of %d bytes are free, %v", free, total, err)
	}
	if again, err := d.Free(); err != nil || again == 0 {
		t.Errorf("%d bytes are free, %v", again, err)
	}
}

func TestReplaceFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	for _, text := range []string{"one", "a longer one", ""} {
		if err := datadir.ReplaceFile(path, []byte(text)); err != nil {
			t.Fatal(err)
		}
		if got, err := os.ReadFile(path); err != nil || string(got) != text {
			t.Errorf("file holds %q, %v, want %q", got, err, text)
		}
	}
	if err := datadir.ReplaceFile(filepath.Join(path, "no", "folder"), nil); err == nil {
		t.Error("ReplaceFile succeeded in a missing directory")
	}
}

func TestDirTakeOver(t *testing.T) {
	path := t.TempDir()
	d, err := datadir.Open(path, "n1", func() uint64 { return 7 })
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(d.TakeOver(9), d.Close()); err != nil {
		t.Fatal(err)
	}
	if d, err = datadir.Open(path, "n1", func() uint64 { return 7 }); err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	if got := d.Identity(); got.Node != 9 || !got.Emptied {
		t.Errorf("identity %+v, want node 9, emptied", got)
	}
	if err := d.ClearPending(); err != nil || d.Identity().Emptied {
		t.Errorf("Emptied is still set after it was cleared (%v)", err)
	}
}

// Renew must give the directory a new node id. Until ClearPending, the marker file must use a newer format,
// so that old releases refuse to open the directory instead of serving its invalid data.
func TestDirRenew(t *testing.T) {
	path := t.TempDir()
	d := mustOpenDir(t, path, fixed(7))
	if err := d.BindCluster([16]byte{1}); err != nil {
		t.Fatal(err)
	}
	formatIs := func(want string) {
		t.Helper()
		if text, err := os.ReadFile(filepath.Join(path, "STARLING")); err != nil || !strings.Contains(string(text), `"format": `+want) {
			t.Errorf("%s, %v: want format %s", text, err, want)
		}
	}
	formatIs("1")
	if err := d.Renew(fixed(9)); err != nil {
		t.Fatal(err)
	}
	mustClose(t, d)
	formatIs("2")
	d = mustOpenDir(t, path, fixed(8))
	want := datadir.Identity{Node: 9, Name: "anna", Cluster: [16]byte{1}, Former: 7, Renewed: true}
	if got := d.Identity(); got != want {
		t.Errorf("identity %+v, want %+v", got, want)
	}
	if err := d.ClearPending(); err != nil {
		t.Fatal(err)
	}
	formatIs("1")
	if want.Renewed = false; d.Identity() != want {
		t.Errorf("identity %+v, want %+v", d.Identity(), want)
	}
	mustClose(t, d)
	// After Renew, the directory must accept a new node name, because another node may have taken the old
	// one.
	d, err := datadir.Open(path, "bert", fixed(8))
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	if want.Name = "bert"; d.Identity() != want {
		t.Errorf("identity %+v, want %+v", d.Identity(), want)
	}
}

func TestDirStaysLockedWithoutLockFile(t *testing.T) {
	path := t.TempDir()
	d := mustOpenDir(t, path, fixed(1))
	if err := os.Remove(filepath.Join(path, "LOCK")); err != nil {
		t.Fatal(err)
	}
	_, err := datadir.Open(path, "anna", fixed(1))
	wantRefusal(t, err, datadir.ErrInUse, "stop it")
	mustClose(t, d)
	mustOpenDir(t, path, fixed(1))
}
