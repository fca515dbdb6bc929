package backup_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// cluster models a cluster as a map from keys to digests.
type cluster map[kv.Key]uint64

func (c cluster) summaries(space backup.Space) []backup.Summary {
	out := make([]backup.Summary, space)
	for p := range out {
		out[p].Partition = p
	}
	for key, digest := range c {
		out[space.Partition(key)].Tree.Apply(merkle.Added(merkle.ID{}, key.Leaf(), digest))
	}
	return out
}

func spillToMemory(block []byte) backup.LoadBlock {
	kept := bytes.Clone(block)
	return func() ([]byte, error) { return kept, nil }
}

// backUp runs a backup, and returns the new index and the number of records written beyond those in stale packs.
func (c cluster) backUp(t *rapid.T, old backup.Index, space backup.Space) (x backup.Index, written int) {
	versions := backup.NewVersions(space, backup.Span{Last: int(space) - 1}, spillToMemory)
	encoded := encodeIndex(old)
	if err := versions.AddIndex(bytes.NewReader(encoded), len(encoded)); err != nil {
		t.Fatal(err)
	}
	stale := versions.FindStalePacks()
	versions.DropPacks(stale)
	u := backup.NewUpdate(versions)
	wants, err := u.FindWants(c.summaries(space))
	if err != nil {
		t.Fatal(err)
	}
	var read []kv.Key
	for _, w := range wants {
		for key := range c {
			if space.Partition(key) == w.Partition && slices.Contains(w.Leaves, key.Leaf()) {
				read = append(read, key)
			}
		}
	}
	slices.SortFunc(read, kv.Key.Compare)
	for _, key := range read {
		if u.AddRecord(backup.Record{Key: key, Digest: c[key]}) {
			written++
		}
	}
	if written > 0 {
		u.AddPack(backup.Pack{Name: fmt.Sprint(len(old.Packs), written), Records: written})
	}
	var text bytes.Buffer
	if _, _, err := u.Finish(new(backup.Manifest), &text); err != nil {
		t.Fatal(err)
	}
	if x, err = decodeIndex(text.Bytes()); err != nil || !bytes.Equal(encodeIndex(x), text.Bytes()) {
		t.Fatalf("%v\n%s\nread as %+v", err, &text, x)
	}
	for _, e := range old.Entries {
		if stale[e.Pack] {
			written--
		}
	}
	return x, written
}

// After each backup, the index must match the cluster exactly. An unchanged record may be written again only
// if its pack file was mostly outdated or was merged with other small ones.
func TestIndexFollowsCluster(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		space := backup.Space(1 << rapid.IntRange(0, 4).Draw(t, "space"))
		random := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 1))
		c, x := cluster{}, backup.Index{}
		for range rapid.IntRange(1, 30).Draw(t, "backups") {
			changed := make(map[kv.Key]bool)
			for range rapid.IntRange(0, 30).Draw(t, "changes") {
				key := kv.Key{Bucket: "b", Name: fmt.Sprint("key ", random.IntN(100))}
				if random.IntN(4) == 0 {
					key = key.Of(kv.ItemHash, "a b/%")
				}
				changed[key] = true
				if c[key] = random.Uint64(); random.IntN(4) == 0 {
					delete(c, key)
				}
			}
			next, written := c.backUp(t, x, space)
			if written > len(changed) {
				t.Fatalf("%d records written, %d changed", written, len(changed))
			}
			got := cluster{}
			for _, e := range next.Entries {
				got[e.Key] = e.Digest
			}
			if !reflect.DeepEqual(got, c) {
				t.Fatalf("the index has %d records, the cluster %d", len(got), len(c))
			}
			if len(next.Packs) > 20 {
				t.Fatalf("%d packs", len(next.Packs))
			}
			x = next
		}
	})
}

// Records that a node streams to the backup command must reach the backup unchanged, without being parsed.
func TestSentRecords(t *testing.T) {
	var sent []byte
	keys := []kv.Key{{Bucket: "b", Name: "k"}, {Bucket: "b", Name: "a b/\xff", Kind: kv.ItemSet, Item: " "}}
	for i, key := range keys {
		sent = backup.AppendSent(sent, key, uint64(i), []byte(strings.Repeat("x\n", i)))
	}
	records := backup.NewReader(bytes.NewReader(sent))
	for i, key := range keys {
		if r, err := records.NextSent(); err != nil || r.Key != key || r.Digest != uint64(i) || len(r.Raw) != 2*i {
			t.Errorf("%+v, %v, want %v", r, err, key)
		}
	}
	if _, err := records.NextSent(); !errors.Is(err, io.EOF) {
		t.Error(err)
	}
	cut := backup.NewReader(bytes.NewReader(sent[:len(sent)-1]))
	_, first := cut.NextSent()
	if _, err := cut.NextSent(); first != nil || !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Error(first, err)
	}
}

func TestDivideSpans(t *testing.T) {
	for _, c := range []struct {
		space   backup.Space
		records uint64
		before  int
		want    int
	}{
		{1024, 0, 0, 1},
		{1024, 1000, 0, 1},
		{1024, 1_000_000, 0, 64},
		{4, 1_000_000, 0, 4},
		{1024, 1 << 40, 0, 1024},
		{1024, 1_000_000, 32, 32},
		{1024, 1_000_000, 1, 64},
		{1024, 10, 2, 2},
		{1024, 10, 64, 1},
	} {
		spans := backup.DivideSpans(c.space, c.records, backup.DivideSpans(c.space, uint64(c.before)*16384-1, nil))
		if c.before == 0 {
			spans = backup.DivideSpans(c.space, c.records, nil)
		}
		if len(spans) != c.want || spans[0].First != 0 || spans[len(spans)-1].Last != int(c.space)-1 {
			t.Errorf("%+v: %d spans", c, len(spans))
		}
	}
}

func TestMapRange(t *testing.T) {
	for _, c := range []struct {
		space, other     backup.Space
		first, last      int
		wantFrom, wantTo int
	}{{4, 4, 1, 2, 1, 2}, {4, 16, 1, 2, 4, 11}, {16, 4, 4, 11, 1, 2}, {16, 4, 5, 6, 1, 1}, {16, 1, 0, 15, 0, 0}} {
		if from, to := c.space.MapRange(c.first, c.last, c.other); from != c.wantFrom || to != c.wantTo {
			t.Errorf("%+v: %d to %d", c, from, to)
		}
	}
}

// A backup records how many rounds of tombstone garbage collection the cluster has run. That number must not
// be used when restoring into another cluster.
func TestReapNumber(t *testing.T) {
	m := backup.Manifest{Cluster: "a", Parts: []backup.Part{{Reap: 5}, {Reap: 7}}}
	if m.ReapNumber("a", 1) != 7 || m.ReapNumber("b", 1) != 0 || m.ReapNumber("a", 9) != 0 {
		t.Errorf("%d %d %d", m.ReapNumber("a", 1), m.ReapNumber("b", 1), m.ReapNumber("a", 9))
	}
}

func TestDamagedTextIsRefused(t *testing.T) {
	const packs = `{"packs":[{}]}` + "\n"
	for _, text := range []string{"", "x", "{}\n0 0 b/k", packs + "x 0 b/k", packs + "0 0 b", packs + "0 -1 b/k", packs + "0 0 b/k set"} {
		if _, err := decodeIndex([]byte(text)); !errors.Is(err, backup.ErrDamaged) {
			t.Errorf("%q: %v", text, err)
		}
	}
	good := backup.Manifest{Parts: make([]backup.Part, 4), Spans: backup.DivideSpans(4, 0, nil)}
	text, err := good.Encode()
	if _, bad := backup.DecodeManifest(text); err != nil || bad != nil {
		t.Errorf("%v, %v", err, bad)
	}
	for _, change := range []func(*backup.Manifest){
		func(m *backup.Manifest) { m.Parts = m.Parts[:3] },
		func(m *backup.Manifest) { m.Spans = nil },
		func(m *backup.Manifest) { m.Spans = []backup.Span{{First: 0, Last: 1}, {First: 3, Last: 3}} },
	} {
		m := good
		change(&m)
		text, err := m.Encode()
		if _, bad := backup.DecodeManifest(text); err != nil || !errors.Is(bad, backup.ErrDamaged) {
			t.Errorf("%s: %v, %v", text, err, bad)
		}
	}
}

func encodeIndex(x backup.Index) []byte {
	var text bytes.Buffer
	_ = backup.WriteIndex(&text, x.Packs, slices.Values(x.Entries)) // a write to memory cannot fail
	return text.Bytes()
}

func decodeIndex(text []byte) (backup.Index, error) {
	return backup.ReadIndex(bytes.NewReader(text), len(text))
}

// FuzzFiles fuzzes the decoders of decompressed backup files. Nodes run the decoder for record files (packs)
// too, on the body of a restore request.
func FuzzFiles(f *testing.F) {
	must := func(b []byte, err error) []byte {
		if err != nil {
			f.Fatal(err)
		}
		return b
	}
	key, value := kv.Key{Bucket: "b", Name: "a key"}, []byte("milk")
	record, _ := kv.Record{}.Put(kv.Sibling{
		Kind: kv.KindValue, N: 3, Stamp: kv.HLC(0).Next(time.Unix(1_700_000_000, 0)), Length: 4, Checksum: kv.Checksum(value), Inline: value,
	}, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	item := kv.Key{Bucket: "b", Name: "s", Kind: kv.ItemSet, Item: "\xff"}
	index := backup.Index{Packs: []backup.Pack{{Name: "p", Records: 2}}, Entries: []backup.Entry{{Key: key, Digest: 1}, {Key: item}}}
	manifest := &backup.Manifest{Parts: make([]backup.Part, 2), Spans: []backup.Span{{First: 0, Last: 1, Index: "i"}}}
	pack := must(backup.AppendRecord(nil, key, 1, record, [][]byte{value}))
	wiretest.Fuzz(f,
		wiretest.Of(decodeIndex, encodeIndex, index),
		wiretest.Decoder(backup.DecodeManifest, must(manifest.Encode())),
		wiretest.Decoder(func(b []byte) (backup.Record, error) {
			return backup.NewReader(bytes.NewReader(b)).NextSent()
		}, backup.AppendSent(nil, key, 1, pack)),
		// A restored record is sent to other replicas, so their decoder must accept it.
		wiretest.Of(func(b []byte) (kv.Record, error) {
			if r, err := backup.NewReader(bytes.NewReader(b)).Next(); err == nil {
				return r.Record, nil
			}
			return kv.DecodeRecord(b)
		}, func(r kv.Record) []byte { return kv.AppendRecord(nil, r) }),
		wiretest.Decoder(func(b []byte) (backup.Record, error) { return backup.NewReader(bytes.NewReader(b)).Next() }, pack),
	)
}

// A replica that has missed the first expiry gives the key a second one, which applies to the items written since.
func TestSecondExpiryIsRestoredAndCounted(t *testing.T) {
	start := time.Unix(1_800_000_000, 0)
	expire := func(actor vclock.Actor, at, end time.Duration, reach kv.Reach) kv.Record {
		by := kv.Author{N: 3, Stamp: kv.HLC(0).Next(start.Add(at)), Session: 1, Mint: func() vclock.Actor { return actor }, Reach: reach}
		r, _ := kv.Record{}.Expire(start.Add(end).UnixMilli(), by)
		return r
	}
	own := expire(1, 0, time.Minute, kv.ReachMajority).Merge(expire(2, 2*time.Minute, time.Hour, kv.ReachMinority))
	records := []backup.Record{{Key: kv.Key{Bucket: "b", Name: "k"}, Record: own}}
	batches, _ := backup.SplitKey(records, kv.HLC(0).Next(start.Add(3*time.Minute)))
	if got, want := batches[0].Expires, start.Add(time.Hour).UnixMilli(); got != want {
		t.Errorf("the restored key expires at %d, want %d", got, want)
	}

	key, member := records[0].Key, records[0].Key.Of(kv.ItemSet, "m")
	added := kv.Sibling{Kind: kv.KindValue, Stamp: kv.HLC(0).Next(start.Add(2 * time.Minute))}
	item, _ := kv.Record{}.Put(added, nil, 1, func() vclock.Actor { return 2 }, time.Time{})
	entries := []backup.Entry{{Key: key, Outline: backup.NewOutline(key, own)}, {Key: member, Outline: backup.NewOutline(member, item)}}
	for age, want := range map[time.Duration]bool{59 * time.Minute: true, 61 * time.Minute: false} {
		if m := (backup.Manifest{Time: start.Add(age)}); m.TakeCensus(entries).Has(key) != want {
			t.Errorf("after %v, a backup counts the key: %v", age, !want)
		}
	}
}
