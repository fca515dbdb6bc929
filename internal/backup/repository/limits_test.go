package repository_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// forger writes files of any content into a repository, under names that match their checksums.
type forger struct {
	*testing.T

	repo *repository.Repository
}

func newForger(t *testing.T) forger {
	t.Helper()
	return forger{t, &repository.Repository{Backend: repository.Dir(t.TempDir())}}
}

// compress returns a file that expands to the string first, then mib MiB of the string repeated, then the
// string last. It repeats one zstd frame, so that a large expansion costs the test nothing.
func (f forger) compress(first, repeated string, mib int, last string) []byte {
	w, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1))
	if err != nil {
		f.Fatal(err)
	}
	frame := w.EncodeAll([]byte(strings.Repeat(repeated, 1<<20/max(1, len(repeated)))), nil)
	return w.EncodeAll([]byte(last), append(w.EncodeAll([]byte(first), nil), bytes.Repeat(frame, mib)...))
}

func (f forger) store(prefix string, data []byte) string {
	name := fmt.Sprintf("%s%x.zst", prefix, sha256.Sum256(data))
	if err := f.repo.Put(f.Context(), name, data); err != nil {
		f.Fatal(err)
	}
	return name
}

func (f forger) openManifest(data []byte) error {
	f.store("backups/2026-01-01T0000_", data)
	_, err := f.repo.Choose(f.Context(), "")
	return err
}

func (f forger) openUnfinished(data []byte) error {
	if err := f.repo.Put(f.Context(), "unfinished.zst", data); err != nil {
		f.Fatal(err)
	}
	_, err := f.repo.Choose(f.Context(), repository.Unfinished)
	return err
}

func (f forger) openIndex(data []byte) error {
	m := &backup.Manifest{Parts: make([]backup.Part, 1), Spans: []backup.Span{{Index: f.store("index/", data)}}}
	_, err := f.repo.Find(f.Context(), m, kv.Key{Bucket: "b", Name: "k"})
	return err
}

func (f forger) openPack(data []byte) error {
	return f.openIndex(f.compress(`{"packs":[{"name":"`+f.store("packs/", data)+`"}]}`+"\n0 0 b/k\n", "", 0, ""))
}

func TestFilesThatExpandAreRefused(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const packList = `{"packs":[{"name":"p"}]}` + "\n"
	for _, c := range []struct {
		name                  string
		open                  func(forger, []byte) error
		first, repeated, last string
		mib                   int
	}{
		{"long manifest", forger.openManifest, "", " ", "", 1024},
		{"long checkpoint of an interrupted backup", forger.openUnfinished, "", " ", "", 1024},
		{"manifest with many spans", forger.openManifest, `{"spans":[`, "{},", "{}]}", 30},
		{"index with many packs", forger.openIndex, `{"packs":[`, "{},", "{}]}\n", 60},
		{"index with many entries", forger.openIndex, packList, "0 0 b/k\n", "", 1024},
		{"index with a long line", forger.openIndex, packList, "0", "", 1024},
		{"record with a long line", forger.openPack, "", " ", "", 1024},
		{"record with many siblings", forger.openPack, `{"siblings":[`, "{},", "{}]}\n", 30},
		{"record with a large value", forger.openPack, `{"siblings":[{"kind":"value","length":1073741824}]}` + "\n", "x", "\n", 1024},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newForger(t)
			data := f.compress(c.first, c.repeated, c.mib, c.last)
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			err := c.open(f, data)
			runtime.ReadMemStats(&after)
			if !errors.Is(err, backup.ErrDamaged) || !strings.Contains(err.Error(), "limit") {
				t.Errorf("got %v, want an error that names the limit", err)
			}
			if mib := (after.TotalAlloc - before.TotalAlloc) >> 20; mib > 600 {
				t.Errorf("a file of %d bytes made it allocate %d MiB", len(data), mib)
			}
		})
	}
}

func TestSpansBeyondThePartitionsAreRefused(t *testing.T) {
	m := backup.Manifest{Parts: make([]backup.Part, 1), Spans: []backup.Span{{Last: math.MaxInt}, {First: math.MinInt}}}
	text, err := m.Encode()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := backup.DecodeManifest(text); !errors.Is(err, backup.ErrDamaged) {
		t.Errorf("got %v", err)
	}
}

func TestLargestManifestOpens(t *testing.T) {
	trials.SkipUnlessSlow(t)
	var m backup.Manifest
	for p := range 1 << 16 {
		m.Parts = append(m.Parts, backup.Part{Reap: math.MaxUint64, Root: math.MaxUint64, Records: math.MaxUint64, Items: math.MaxUint64})
		m.Spans = append(m.Spans, backup.Span{First: p, Last: p, Index: fmt.Sprintf("index/%064d.zst.age", p), Bytes: math.MaxUint64})
	}
	for range 1000 {
		m.Buckets = append(m.Buckets, json.RawMessage(`{"n_pending":[`+strings.Repeat(`"starling-100",`, 200)+`"n"]}`))
	}
	text, err := m.Encode()
	if err != nil {
		t.Fatal(err)
	}
	f := newForger(t)
	if err := f.openManifest(f.compress(string(text), "", 0, "")); err != nil {
		t.Errorf("a manifest of %d bytes: %v", len(text), err)
	}
}

// The limits on decompression must not reject a real backup. The worst case is long names that differ in a
// few bytes, because their index compresses best.
func TestMostCompressibleBackupOpens(t *testing.T) {
	v, c := newForger(t).repo, newCluster("one")
	long := kv.Key{Bucket: strings.Repeat("b", kv.MaxBucketBytes), Name: strings.Repeat("\xff", kv.MaxKeyBytes)}
	for i := range 300 {
		c.put(long.Of(kv.ItemSet, strings.Repeat("\xff", kv.MaxItemBytes-3)+strconv.Itoa(i)), "")
	}
	c.put(key(1), strings.Repeat("x", 16<<20))
	c.create(t, v)
	other := newCluster("another")
	other.restore(t, v)
	checkSameData(t, other, c)
}
