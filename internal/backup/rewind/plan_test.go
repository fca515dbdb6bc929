package rewind

import (
	"context"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

const testBucket = "b~one"

// partition is a cluster with one partition, and its repository.
type partition struct {
	t       *testing.T
	dir     repository.Dir
	now     time.Time
	records map[string]backup.Record
	summary backup.Summary

	isForced bool
}

func newPartition(t *testing.T) *partition {
	t.Helper()
	return &partition{t: t, dir: repository.Dir(t.TempDir()), now: time.Now(), records: map[string]backup.Record{}}
}

func (p *partition) check(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

func (p *partition) set(name string, value []byte, expiry int64) {
	p.now = p.now.Add(time.Second)
	key := kv.Key{Bucket: testBucket, Name: name}
	by := kv.Author{N: 3, Stamp: kv.Instant(p.now.UnixMilli()), Session: 1, Mint: func() vclock.Actor { return 1 }}
	r, _, err := by.Apply(key, &kv.Op{Verb: kv.VerbSet, Value: value, Ends: expiry}, kv.Record{})
	p.check(err)
	raw, err := backup.AppendRecord(nil, key, 0, r, [][]byte{value})
	p.check(err)
	p.records[name] = backup.Record{Key: key, Raw: raw, Digest: kv.Digest(key, kv.AppendRecord(nil, r))}
}

func (p *partition) Summarize(context.Context, []int) ([]backup.Summary, error) {
	entries := make([]backup.Entry, 0, len(p.records))
	for _, r := range p.records {
		entries = append(entries, backup.Entry{Key: r.Key, Digest: r.Digest})
	}
	p.summary.Tree = backup.TreeOf(entries)
	return []backup.Summary{p.summary}, nil
}

func (p *partition) Snapshot(ctx context.Context, partitions []int) ([]backup.Summary, func(), error) {
	summaries, err := p.Summarize(ctx, partitions)
	return summaries, func() {}, err
}

func (p *partition) Read(_ context.Context, _ []backup.Want, fn func(backup.Record) error) error {
	for _, r := range p.records {
		p.check(fn(r))
	}
	return nil
}

func (p *partition) backUp() *backup.Manifest {
	p.now = p.now.Add(time.Minute)
	o := repository.CreateOptions{Manifest: backup.Manifest{Time: p.now}, Space: 1, Full: true, Done: func(int) {}}
	m, err := (&repository.Repository{Backend: p.dir}).Create(p.t.Context(), p, o)
	p.check(err)
	p.summary = backup.Summary{}
	return m
}

func (p *partition) planRewind(past *backup.Manifest) *Plan {
	o := Options{Past: past, UndoPoint: p.backUp(), Only: repository.Selection{Bucket: testBucket}, IsAtomic: true, Done: func(int) {}}
	o.Now, o.Force, o.Journal = p.now, p.isForced, 1
	plan, err := NewPlan(p.t.Context(), &repository.Repository{Backend: p.dir}, o)
	p.check(err)
	p.t.Cleanup(plan.Close)
	return plan
}

func TestPlanComparesVisibleData(t *testing.T) {
	p := newPartition(t)
	for _, name := range []string{"rewritten", "changed", "collected"} {
		p.set(name, []byte("old"), 0)
	}
	p.set("expired", nil, p.now.Add(90*time.Second).UnixMilli())
	past := p.backUp()
	clear(p.records)
	p.set("rewritten", []byte("old"), 0)
	p.set("changed", nil, 0)
	p.set("new", nil, 0)
	if got := p.planRewind(past).Expected; got.Counts != (Counts{Overwritten: 1, Recreated: 1, Deleted: 1}) || got.Expired != 1 {
		t.Errorf("%+v", got)
	}
}

func TestDeficientBackupDeletesNothing(t *testing.T) {
	for name, summary := range map[string]backup.Summary{
		"lost": {Lost: true}, "unread": {NoQuorum: true}, "inconsistent": {Unsettled: true}, "one replica": {Unreachable: []string{"n1"}},
		"packs": {}, "index": {},
	} {
		p := newPartition(t)
		p.set("saved", nil, 0)
		p.set("missed", nil, 0)
		missed := p.records["missed"]
		delete(p.records, "missed")
		p.summary = summary
		past := p.backUp()
		p.check(os.RemoveAll(string(p.dir) + "/" + name))
		p.records["missed"] = missed
		p.set("saved", []byte("new"), 0)
		if plan := p.planRewind(past); plan.steps.Size() > 0 || plan.Expected.Failed+len(plan.Expected.Incomplete) == 0 {
			t.Errorf("%s: %+v", name, plan.Expected)
		}
	}
}

func TestLargeGroupStopsAtAChangedKey(t *testing.T) {
	const keys = 20
	p := newPartition(t)
	for i := range keys {
		p.set(strconv.Itoa(i), make([]byte, wholekey.MaxStepBytes/(keys-2)), 0)
	}
	past := p.backUp()
	clear(p.records)
	plan, applied := p.planRewind(past), 0
	got, err := plan.Apply(t.Context(), func(_ context.Context, body []byte) ([]schema.RewindStep, error) {
		if applied > 0 {
			return []schema.RewindStep{{Changed: "k"}}, nil
		}
		applied = len(wholekey.ReadStep(wire.NewReader(body)).Changes)
		return []schema.RewindStep{{}}, nil
	}, func(int) {})
	if p.check(err); plan.NotAtomic == "" || got.Recreated != applied || got.Skipped != keys-applied || len(got.Changed) != 1 {
		t.Errorf("%q, %+v", plan.NotAtomic, got)
	}
}

func TestStepRemovesOthersOnlyIfItHasTheWholeGroup(t *testing.T) {
	for keys, isWhole := range map[int]bool{2: true, 17: false} {
		p := newPartition(t)
		p.isForced = true
		for i := range keys {
			p.set(strconv.Itoa(i), make([]byte, wholekey.MaxStepBytes/16), 0)
		}
		past := p.backUp()
		p.set("new", nil, 0)
		entry, _, err := p.planRewind(past).steps.ReadEntry(0)
		p.check(err)
		_, body := decodeStep(entry)
		if s := wholekey.ReadStep(wire.NewReader(body)); s.RemovesOthers != isWhole || (len(s.Reserve) == keys) != isWhole {
			t.Errorf("%d keys: %d in the reserve, removes others: %t", keys, len(s.Reserve), s.RemovesOthers)
		}
	}
}
