package badgerengine

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/vclock"
)

var rotFlag = flag.Int("rot", 0, "number of rounds in TestRot (default 12; 60 with TRIALS=all, 15 with -short)")

const rotKeys = 150

// revisionValue returns the n-th revision of a key's value. Some values are too large to be stored inline,
// and a few of those are large enough for a blob file.
func revisionValue(key, n uint64) []byte {
	text := fmt.Sprintf("key %d, edition %d. ", key, n)
	return []byte(strings.Repeat(text, 1+int(key*7%40)*int(key%9/8*40+1)))
}

func writeRevision(s *storage.Store, key, n uint64) error {
	value, done := revisionValue(key, n), make(chan error, 1)
	u := storage.Update{Slot: testSlot(key), Sync: key%10 == 0, Size: len(value), Done: func(err error) { done <- err }}
	u.Apply = func(old kv.Record, session uint64) (storage.Change, error) {
		v := kv.Sibling{Kind: kv.KindValue, N: 1, Length: uint64(len(value)), Checksum: xxhash.Sum64(value)}
		if v.External = len(value) > kv.InlineLimit; !v.External {
			v.Inline = value
		}
		next, dot := old.Put(v, old.Clock, session, func() vclock.Actor { return vclock.Actor(key<<16 + n + 1) }, time.Time{})
		return storage.Change{Record: next, Blobs: []kv.Blob{{Dot: dot, Data: value}}}, nil
	}
	if err := s.Submit(u); err != nil {
		return err
	}
	return <-done
}

// dirContents holds the files of a data directory, by relative path.
type dirContents map[string][]byte

func readFiles(tb testing.TB, dir string) dirContents {
	tb.Helper()
	all := make(dirContents)
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		name, _ := filepath.Rel(dir, path)
		all[name], err = os.ReadFile(path)
		return err
	})
	if err != nil {
		tb.Fatal(err)
	}
	return all
}

func (f dirContents) writeTo(tb testing.TB, dir string) {
	tb.Helper()
	for name, text := range f {
		path := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, text, 0o600)); err != nil {
			tb.Fatal(err)
		}
	}
}

// newUsedDirs returns two data directories that hold several revisions of the keys, spread over several
// tables. The first was copied while open, as if killed, so it has a write-ahead log. The second was closed
// cleanly.
func newUsedDirs(t *testing.T) []dirContents {
	t.Helper()
	d := newDisk(t)
	d.blobs = true
	var out []dirContents
	for n := range uint64(4) {
		s := openStore(t, d)
		for key := range uint64(rotKeys) {
			// Rewrite fewer keys in each round, so that the current values end up spread over old and new
			// tables.
			if n == 0 || key%4 >= n {
				if err := writeRevision(s, key, n); err != nil {
					t.Fatal(err)
				}
			}
		}
		if n == 3 {
			out = append(out, readFiles(t, d.path))
		}
		closeStore(t, s)
	}
	if d.countFiles(t, dictionaryFilePrefix+"*") == 0 {
		t.Fatal("no value was compressed")
	}
	return append(out, readFiles(t, d.path))
}

// latestRevision returns the last revision of key that newUsedDirs writes.
func latestRevision(key uint64) uint64 { return key % 4 }

// TestRot damages a random file of the engine. The store must then either refuse to open, with advice for the
// operator, or return correct data for every key that it does not know to be damaged. After a repair from
// another replica, all data must be correct, and a restart must find no damage.
func TestRot(t *testing.T) {
	trials.SkipUnlessSlow(t)
	rounds := *rotFlag
	switch {
	case rounds > 0:
	case testing.Short():
		rounds = 15
	default:
		rounds = int(trials.Of(60))
	}
	disks, seen := newUsedDirs(t), map[string]int{}
	others := readReplicaCopies(t, disks[1])
	for round := range rounds {
		random := rand.New(rand.NewPCG(uint64(round), 7))
		dir := t.TempDir()
		disks[round%len(disks)].writeTo(t, dir)
		what := damageFile(t, dir, random)
		outcome := checkRecovery(t, &disk{path: dir, blobs: true}, others, what)
		seen[outcome]++
		if err := os.RemoveAll(dir); err != nil {
			t.Fatal(err)
		}
		if t.Failed() {
			t.Fatalf("round %d: %s", round, what)
		}
	}
	t.Logf("%d rounds: %v", rounds, seen)
}

// damageFile flips one bit in a random file of the engine, or overwrites a few bytes of a table or blob file.
// It returns a description of the damage.
func damageFile(t *testing.T, dir string, random *rand.Rand) string {
	t.Helper()
	all := readFiles(t, filepath.Join(dir, "engine"))
	var names []string
	for _, name := range slices.Sorted(maps.Keys(all)) {
		names = append(names, name)
		if strings.HasSuffix(name, tableSuffix) {
			names = append(names, name, name)
		}
	}
	name := names[random.IntN(len(names))]
	text, path := all[name], filepath.Join(dir, "engine", name)
	used := len(bytes.TrimRight(text, "\x00"))
	if used == 0 {
		return name + " is empty"
	}
	at := random.IntN(used)
	if !strings.HasSuffix(name, tableSuffix) && !strings.HasPrefix(name, blobsFolder) || random.IntN(4) > 0 {
		flipBit(t, path, at*8+random.IntN(8))
		return fmt.Sprintf("%s, a bit of byte %d of %d", name, at, len(text))
	}
	for i := range min(1+random.IntN(40), len(text)-at) {
		text[at+i] = byte(random.Uint32())
	}
	if err := os.WriteFile(path, text, 0o600); err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("%s, some bytes from %d of %d", name, at, len(text))
}

// replicaCopy is an undamaged replica's copy of a key.
type replicaCopy struct {
	record kv.Record
	blobs  []kv.Blob
}

func readReplicaCopies(t *testing.T, from dirContents) []replicaCopy {
	t.Helper()
	d := &disk{path: t.TempDir()}
	from.writeTo(t, d.path)
	s := openStore(t, d)
	defer closeStore(t, s)
	all := make([]replicaCopy, rotKeys)
	for key := range all {
		r, err := s.Get(testSlot(uint64(key)))
		if err != nil || len(r.Live) != 1 {
			t.Fatal(key, r, err)
		}
		r.Mine = kv.Mine{}
		all[key] = replicaCopy{r, []kv.Blob{{Dot: r.Live[0].Dot, Data: revisionValue(uint64(key), latestRevision(uint64(key)))}}}
	}
	return all
}

// checkRecovery opens a damaged disk, reads all keys, repairs them as anti-entropy would, and verifies the
// result. It returns a short description of how the store coped with the damage.
func checkRecovery(t *testing.T, d *disk, others []replicaCopy, what string) (outcome string) {
	t.Helper()
	e, err := d.openWith(smallOptions)
	if err != nil {
		if !strings.Contains(err.Error(), kv.KeepDirectory) || strings.Contains(what, tableSuffix+", a bit") {
			t.Errorf("Open failed without advice, or on repairable damage: %v", err)
		}
		return "refused: " + strings.TrimLeft(strings.Split(what, ",")[0], "0123456789")
	}
	s, err := storage.Open(e, testOptions())
	if err != nil {
		t.Fatal(err)
	}
	h := repairer{t: t, s: s, others: others, suspect: make(map[leafID]bool)}
	if err := errors.Join(s.ScanDamagedLeaves(h.markSuspect), s.CheckFiles(0, h.markSuspect)); err != nil {
		t.Error(err)
	}
	found := h.readAll()
	h.repairAll()
	for key := range uint64(rotKeys) {
		if err := h.checkKey(key); err != nil {
			t.Errorf("after the repair: key %d: %v", key, err)
		}
	}
	checkTrees(t, s)
	h.checkIndex()
	closeStore(t, s)
	s = openStore(t, d)
	if st := s.Stats(); st.Disk != (engine.Damage{}) || st.Corrupt != 0 {
		t.Errorf("damage remains after the repair: %+v, %d corrupt entries", st.Disk, st.Corrupt)
	}
	h.s = s
	for key := range uint64(rotKeys) {
		if err := h.checkKey(key); err != nil {
			t.Errorf("after reopening: key %d: %v", key, err)
		}
	}
	checkTrees(t, s)
	h.checkIndex()
	closeStore(t, s)
	return found
}

// checkIndex checks that the store lists all keys. If part of the key index was lost, it waits for the store
// to rebuild the index.
func (h *repairer) checkIndex() {
	h.t.Helper()
	for {
		keys, more, err := h.s.List("b", "", "", rotKeys+1)
		if _, making := errors.AsType[*storage.IndexError](err); making {
			runtime.Gosched()
			continue
		}
		if err != nil || more || len(keys) != rotKeys {
			h.t.Errorf("%d of %d keys are listed, %v", len(keys), rotKeys, err)
		}
		return
	}
}

// leafID identifies a leaf of a partition's Merkle tree.
type leafID struct {
	partition uint16
	leaf      uint8
}

// repairer repairs a store from undamaged copies, as a node's anti-entropy would.
type repairer struct {
	t       *testing.T
	s       *storage.Store
	others  []replicaCopy
	suspect map[leafID]bool
}

func (h *repairer) markSuspect(partition uint16, leaf uint8) {
	h.suspect[leafID{partition, leaf}] = true
}

// checkKey returns an error unless the store holds the latest revision of key.
func (h *repairer) checkKey(key uint64) error {
	r, err := h.s.Get(testSlot(key))
	if err != nil {
		return err
	}
	if len(r.Live) != 1 {
		return fmt.Errorf("got %d siblings, want 1", len(r.Live))
	}
	v := r.Live[0]
	data := v.Value.Inline
	if v.Value.External {
		if data, err = h.s.Value(testSlot(key), v.Dot, v.Value.Length, v.Value.Checksum); err != nil {
			return err
		}
	}
	if !bytes.Equal(data, revisionValue(key, latestRevision(key))) {
		return fmt.Errorf("wrong value %.40q", data)
	}
	return nil
}

// readAll reads every key. Each read must return the correct value or an error that reports damage, unless
// the key's Merkle leaf is already suspected of having lost records.
func (h *repairer) readAll() (outcome string) {
	outcome = "intact"
	for key := range uint64(rotKeys) {
		err := h.checkKey(key)
		if err == nil {
			continue
		}
		outcome = "repaired from another replica"
		at := leafID{testSlot(key).Partition, testSlot(key).Key.Leaf()}
		if errors.Is(h.s.CheckLeaf(at.partition, at.leaf), storage.ErrLeafMismatch) {
			h.suspect[at] = true
		}
		if !h.suspect[at] && !errors.Is(err, engine.ErrCorrupt) && !errors.Is(err, engine.ErrNotFound) {
			h.t.Errorf("key %d: undetected damage: %v", key, err)
		}
	}
	return outcome
}

// repairAll rebuilds the Merkle leaves that are suspected of having lost records, and restores each incorrect
// key and its large value from the undamaged copies.
func (h *repairer) repairAll() {
	for partition := range uint16(testPartitions) {
		for leaf := range 256 {
			if errors.Is(h.s.CheckLeaf(partition, uint8(leaf)), storage.ErrLeafMismatch) {
				h.suspect[leafID{partition, uint8(leaf)}] = true
			} else if err := h.s.CheckIndex(partition, uint8(leaf)); err != nil {
				h.t.Error(err)
			}
		}
	}
	done := make(chan error, 1)
	onDone := func(err error) { done <- err }
	for at := range h.suspect {
		if err := errors.Join(h.s.RebuildLeaf(at.partition, at.leaf, onDone), <-done); err != nil {
			h.t.Error(err)
		}
	}
	for key, other := range h.others {
		slot := testSlot(uint64(key))
		if h.checkKey(uint64(key)) == nil {
			continue
		}
		u := storage.Update{Slot: slot, Repair: true, Done: onDone, Apply: func(old kv.Record, _ uint64) (storage.Change, error) {
			return storage.Change{Record: old.Merge(other.record), Blobs: other.blobs}, nil
		}}
		if err := errors.Join(h.s.Submit(u), <-done); err != nil {
			h.t.Errorf("key %d: %v", key, err)
		}
	}
	for at := range h.suspect {
		if err := h.s.TrustLeaf(at.partition, at.leaf); err != nil {
			h.t.Error(err)
		}
	}
}
