package badgerengine

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
)

// A single flipped bit anywhere in a table is corrected.
func TestRepairFlippedBit(t *testing.T) {
	d := newDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 0, 600)
	closeStore(t, s)
	path := d.enginePath("000001" + tableSuffix)
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if f, err := checkFile(path, engine.Range{}); err != nil || f.repaired+len(f.lost) != 0 {
		t.Fatalf("untouched: %+v, %v", f, err)
	}
	flips := 300
	if testing.Short() {
		flips = 50
	}
	random := rand.New(rand.NewPCG(1, 2))
	for i := range flips {
		bit := random.IntN(len(text) * 8)
		if i%3 == 0 { // target the end of the file, which holds the index's length and trailer
			bit = len(text)*8 - 1 - i
		}
		flipped := bytes.Clone(text)
		flipped[bit/8] ^= 1 << (bit % 8)
		if err := os.WriteFile(path, flipped, 0o600); err != nil {
			t.Fatal(err)
		}
		f, err := checkFile(path, engine.Range{})
		if err != nil || f.repaired != 1 || len(f.lost) != 0 {
			t.Fatalf("bit %d of %d: %+v, %v", bit, len(text)*8, f, err)
		}
		if now, err := os.ReadFile(path); err != nil || !bytes.Equal(now, text) {
			t.Fatalf("bit %d of %d: the table is another", bit, len(text)*8)
		}
	}
}

// flipBit flips one bit of a file in place, as a faulty disk would.
func flipBit(tb testing.TB, path string, bit int) {
	tb.Helper()
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		tb.Fatal(err)
	}
	var b [1]byte
	_, err = f.ReadAt(b[:], int64(bit/8))
	if err == nil {
		b[0] ^= 1 << (bit % 8)
		_, err = f.WriteAt(b[:], int64(bit/8))
	}
	if err := errors.Join(err, f.Close()); err != nil {
		tb.Fatal(err)
	}
}

// These tracing types record badger's descriptions of its compactions, and forward them to the engine's
// tracer.
type (
	recordingProvider struct {
		compactionTracerProvider

		descriptions *[]string
	}
	recordingTracer struct {
		compactionTracer
		recordingProvider
	}
	recordingSpan struct {
		*compactionTrace

		descriptions *[]string
	}
)

func (o recordingProvider) Tracer(string, ...trace.TracerOption) trace.Tracer {
	return recordingTracer{recordingProvider: o}
}

func (o recordingTracer) Start(ctx context.Context, _ string, _ ...trace.SpanStartOption) (context.Context, trace.Span) {
	return ctx, recordingSpan{compactionTrace: new(compactionTrace), descriptions: o.descriptions}
}

func (o recordingSpan) SetAttributes(attributes ...attribute.KeyValue) {
	if attributes[0].Key == compactionAttribute {
		*o.descriptions = append(*o.descriptions, attributes[0].Value.AsString())
	}
	o.compactionTrace.SetAttributes(attributes...)
}

// Damage that occurs while the engine is open is repaired before a compaction reads it.
func TestCompactionsReadNoDamage(t *testing.T) {
	d := newFilledDisk(t)
	s := openStore(t, d)
	e := d.lastEngine(t)
	var descriptions []string
	otel.SetTracerProvider(recordingProvider{descriptions: &descriptions})
	defer otel.SetTracerProvider(compactionTracerProvider{})
	paths, err := filepath.Glob(d.enginePath("*" + tableSuffix))
	if err != nil || len(paths) < 3 {
		t.Fatal(paths, err)
	}
	for i, path := range paths {
		for at := range 3 { // damage three different blocks
			flipBit(t, path, (at*20_000+i*100+77)*8+i%8)
		}
	}
	// DropPrefix compacts all level 0 tables. It also deletes the store's start counter, which this test does
	// not need.
	if err := e.db.DropPrefix([]byte("sstarts")); err != nil {
		t.Fatal(err)
	}
	if levels := e.db.Levels(); levels[0].NumTables != 0 {
		t.Fatalf("%d tables were not compacted", levels[0].NumTables)
	}
	if len(descriptions) != 1 || !compactionPattern.MatchString(descriptions[0]) {
		t.Errorf("badger says of its compactions %q", descriptions)
	}
	if got, want := e.Damage(), (engine.Damage{Mended: uint64(3 * len(paths))}); got != want {
		t.Errorf("%+v, want %+v", got, want)
	}
	verifyWrites(t, s, 600)
	checkTrees(t, s)
	closeStore(t, s)
}

// A table that is damaged beyond repair stops writes, but does not crash the process.
func TestUnreadableTableIsNotCompacted(t *testing.T) {
	d := newFilledDisk(t)
	s := openStore(t, d)
	e := d.lastEngine(t)
	if err := os.Truncate(d.enginePath("000001"+tableSuffix), 1<<12); err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() { // imitate a badger compactor that is about to read its input
		defer close(ended)
		new(compactionTrace).SetAttributes(attribute.String(compactionAttribute, "all tables"))
		t.Error("the compaction goes on")
	}()
	<-ended
	if err := submitWrite(s, 1000, false); !errors.Is(err, storage.ErrFailed) || !strings.Contains(err.Error(), kv.KeepDirectory) {
		t.Errorf("written: %v", err)
	}
	if err := s.Close(); err == nil {
		t.Error("closed in good order")
	}
	if err := closeBadger(e.db, newAlarm()); err != nil { // the engine's Close left badger open
		t.Error(err)
	}
}

func TestCompactionInputs(t *testing.T) {
	table := func(id uint64, level int, first, last string) tableInfo {
		return tableInfo{id: id, level: level, keys: keyRange{[]byte(first), []byte(last)}}
	}
	all := []tableInfo{
		table(1, 0, "a", "z"), table(2, 5, "a", "c"), table(3, 5, "d", "e"), table(4, 6, "a", "c"), table(5, 6, "d", "g"),
	}
	what := func(level int, left, right string) string {
		kr := fmt.Sprintf("{left:%v right:%v inf:false size:0}", []byte(left+"12345678"), []byte(right+"12345678"))
		return fmt.Sprintf("{compactorId:0 t:{baseLevel:5 targetSz:[0] fileSz:[0]} p:{level:%d score:1 t:{baseLevel:5}} thisLevel:0x1 "+
			"thisRange:%s nextRange:%s splits:[]}", level, kr, kr)
	}
	for _, c := range []struct {
		what string
		want []uint64
	}{
		{what(0, "a", "z"), []uint64{1, 2, 3}},
		{what(5, "d", "e"), []uint64{3, 5}},
		{"something else", []uint64{1, 2, 3, 4, 5}},
	} {
		var got []uint64
		for _, t := range compactionInputs(c.what, all) {
			got = append(got, t.id)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", c.what, got, c.want)
		}
	}
}
