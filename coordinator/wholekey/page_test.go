package wholekey

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// uniformStore gives every key a value of the same size, or fails all reads.
type uniformStore struct {
	Store

	valueBytes uint64
	hasHomes   bool
	err        error
}

func (s uniformStore) BucketOf(key kv.Key) (b bucket.Entry, err error) {
	b.HasHomes = s.hasHomes && key.Bucket != ""
	return b, nil
}

func (uniformStore) ProceduresPerKey() int { return 42 }

func (s uniformStore) Batch(_ context.Context, all []*coordinator.Request) {
	for _, r := range all {
		var own kv.Record
		own.Live = []kv.Version{{Value: kv.Sibling{Kind: kv.KindValue, Length: s.valueBytes}}}
		r.Query.Inspect(own)
		r.QueryResult.Own.Exists, r.Err = true, s.err
	}
}

func newPage(name string, load int, apply func(context.Context, Target) (bool, error)) Page {
	var p Page
	for i := range 500 {
		p.Writes = append(p.Writes, Write{Key: kv.Key{Bucket: name, Name: strconv.Itoa(i)}, Load: load, Apply: apply})
	}
	return p
}

func TestPageConcurrency(t *testing.T) {
	for name, c := range map[string]struct {
		store             uniformStore
		load, pages, want int
	}{
		"small keys":       {pages: 1, want: 500},
		"large new values": {load: MaxLoad, pages: 1, want: 32},
		"values of 16 KiB": {load: EstimateLoad(1, 16<<10), pages: 1, want: 32},
		"large old values": {store: uniformStore{valueBytes: 1 << 20}, pages: 1, want: 32},
		"unknown sizes":    {store: uniformStore{err: &kv.Error{Code: kv.CodeTimeout}}, pages: 1, want: 32},
		"one key group":    {store: uniformStore{hasHomes: true}, pages: 1, want: 42},
		"many pages":       {pages: MaxWidePages + 2, want: MaxWidePages*500 + 2*32},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := Writer{Store: c.store, WidePages: make(chan struct{}, MaxWidePages)}
			started, release := make(chan struct{}, 500*c.pages), make(chan struct{})
			var pages sync.WaitGroup
			for range c.pages {
				pages.Go(func() {
					w.WritePage(t.Context(), newPage("b~one", c.load, func(context.Context, Target) (bool, error) {
						started <- struct{}{}
						<-release
						return true, nil
					}))
				})
			}
			if synctest.Wait(); len(started) != c.want {
				t.Errorf("%s: %d concurrent writes, want %d", name, len(started), c.want)
			}
			close(release)
			if pages.Wait(); len(started) != cap(started) || len(w.WidePages) > 0 {
				t.Errorf("%s: %d writes have run, and %d pages still count as wide", name, len(started), len(w.WidePages))
			}
		})
	}
}

// Only a first attempt that starts soon may rely on what the page has read.
func TestPageForgetsKinds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fresh := make(chan string, 1000)
		var failFirst sync.Once
		p := newPage("b", MaxLoad, func(_ context.Context, to Target) (_ bool, err error) {
			if _, ok := to.FreshKinds(); ok {
				fresh <- to.Key.Name
			}
			if failFirst.Do(func() { err = &kv.Error{Code: kv.CodeOverloaded} }); err == nil {
				time.Sleep(maxInspectionAge)
			}
			return true, err
		})
		p.Retries = true
		Writer{Store: uniformStore{}, WidePages: make(chan struct{}, 1)}.WritePage(t.Context(), p)
		if len(fresh) != 32 {
			t.Errorf("%d attempts have used the page's read, want the first 32", len(fresh))
		}
		for _, w := range p.Writes {
			if w.Err != nil {
				t.Errorf("key %s: %v", w.Key.Name, w.Err)
			}
		}
	})
}
