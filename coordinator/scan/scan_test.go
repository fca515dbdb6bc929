package scan

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

const roundTrip = 100 * time.Millisecond

type fakeKey struct {
	size, estimate int
	delay          time.Duration
	err            error
}

// fakeBucket is a [Source] whose keys are named by their indexes.
type fakeBucket struct {
	keys    []fakeKey
	fetched atomic.Int64 // bytes
}

func nameOf(i int) string { return fmt.Sprintf("%05d", i) }

func (b *fakeBucket) List(_ context.Context, l coordinator.List) (page coordinator.ListResult, _ error) {
	for i, k := range b.keys {
		if nameOf(i) > l.After {
			page.Keys = append(page.Keys, coordinator.ListedKey{Name: nameOf(i), Size: k.estimate})
		}
	}
	return page, nil
}

func (b *fakeBucket) Get(ctx context.Context, g coordinator.Get) (got coordinator.GetResult, err error) {
	i, _ := strconv.Atoi(g.Key.Name)
	select {
	case <-time.After(b.keys[i].delay):
	case <-ctx.Done():
		return got, &kv.Error{Code: kv.CodeTimeout}
	}
	if err := errors.Join(b.keys[i].err, g.Memory.Reserve(b.keys[i].size)); err != nil {
		return got, err
	}
	b.fetched.Add(int64(b.keys[i].size))
	return got, nil
}

var errNoMemory = errors.New("no memory")

type memoryLimit int

func (m memoryLimit) Reserve(n int) error {
	if n > int(m) {
		return errNoMemory
	}
	return nil
}

func newRequest() Request {
	return Request{Memory: memoryLimit(1 << 30), TakeRate: func(n int) int { return n }}
}

// readPage returns the indexes of a page's keys.
func (b *fakeBucket) readPage(ctx context.Context, r Request) (Page[int], error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return Read(ctx, b, r, func(ctx context.Context, k *Key) (int, error) {
		i, _ := strconv.Atoi(k.Name)
		_, err := k.Get(ctx)
		return i, err
	})
}

// The estimates may be wrong, the reads may end in any order, and the memory may suffice for only one key.
func TestPagesCoverEveryKeyOnce(t *testing.T) {
	const largest = 2 * PageBytes
	sizes := rapid.SampledFrom([]int{0, 100, PageBytes / 10, PageBytes - 1, largest})
	rapid.Check(t, func(t *rapid.T) {
		b := &fakeBucket{keys: make([]fakeKey, rapid.IntRange(0, 40).Draw(t, "keys"))}
		for i := range b.keys {
			delay := time.Duration(rapid.IntRange(0, 20).Draw(t, "delay")) * time.Second
			b.keys[i] = fakeKey{size: sizes.Draw(t, "size"), estimate: sizes.Draw(t, "estimate"), delay: delay}
		}
		r := newRequest()
		r.Memory = memoryLimit(rapid.SampledFrom([]int{largest, 1 << 30}).Draw(t, "memory"))
		rapid.SyncTest(t, func(t *rapid.T) { b.checkPages(t, r) })
	})
}

func (b *fakeBucket) checkPages(t *rapid.T, r Request) {
	seen := 0
	for more := len(b.keys) > 0; more; more = r.List.After != "" {
		page, err := b.readPage(context.Background(), r)
		if err != nil || len(page.Keys) == 0 {
			t.Fatalf("no progress after %d keys: %v", seen, err)
		}
		size := 0
		for _, i := range page.Keys {
			if i != seen || size >= PageBytes {
				t.Fatalf("got key %d after %d bytes, want key %d within the page", i, size, seen)
			}
			seen, size = seen+1, size+b.keys[i].size
		}
		r.List.After = page.Next
	}
	if seen != len(b.keys) {
		t.Fatalf("got %d of %d keys", seen, len(b.keys))
	}
}

func TestPageLimits(t *testing.T) {
	small := fakeKey{size: 100, estimate: 100, delay: roundTrip}
	large := fakeKey{size: PageBytes / 4, estimate: PageBytes / 4, delay: roundTrip}
	slow := fakeKey{size: 100, estimate: PageBytes, delay: 8 * time.Second}
	for name, tt := range map[string]struct {
		keys       []fakeKey
		rate, want int
		took       time.Duration
	}{
		"concurrent reads": {slices.Repeat([]fakeKey{small}, 1000), 1000, 1000, 8 * roundTrip},
		"bytes":            {slices.Repeat([]fakeKey{large}, 1000), 1000, 4, roundTrip},
		"time":             {slices.Repeat([]fakeKey{slow}, 1000), 1000, 4, 32 * time.Second},
		"rate":             {slices.Repeat([]fakeKey{small}, 1000), 9, 10, roundTrip},
		"no rate left":     {[]fakeKey{small, small}, 0, 1, roundTrip},
		"a failed key":     {[]fakeKey{small, {err: errors.New("broken")}}, 9, 1, roundTrip},
		"a silent replica": {[]fakeKey{small, {delay: time.Hour}}, 9, 1, time.Minute},
	} {
		synctest.Test(t, func(t *testing.T) {
			b, r, begun := &fakeBucket{keys: tt.keys}, newRequest(), time.Now()
			r.TakeRate = func(n int) int {
				n = min(n, tt.rate)
				tt.rate -= n
				return n
			}
			page, err := b.readPage(t.Context(), r)
			if took := time.Since(begun); err != nil || len(page.Keys) != tt.want || took != tt.took {
				t.Errorf("%s: got %d keys in %v, %v; want %d in %v", name, len(page.Keys), took, err, tt.want, tt.took)
			}
			if got, want := b.fetched.Load(), tt.want*tt.keys[0].size; got != int64(want) {
				t.Errorf("%s: fetched %d bytes, want %d", name, got, want)
			}
		})
	}
}

func TestFirstKeyFailsThePage(t *testing.T) {
	b, r := &fakeBucket{keys: []fakeKey{{size: 2}, {size: 1}}}, newRequest()
	r.Memory = memoryLimit(1)
	if _, err := b.readPage(t.Context(), r); !errors.Is(err, errNoMemory) {
		t.Errorf("got %v, want %v", err, errNoMemory)
	}
}

func TestUnfinishedKeyEndsThePage(t *testing.T) {
	b, r := &fakeBucket{keys: make([]fakeKey, 4)}, newRequest()
	r.List.After, r.Resumes = nameOf(0), true
	page, err := Read(t.Context(), b, r, func(_ context.Context, k *Key) (parts int, err error) {
		for parts = 1; k.Name == nameOf(1) && k.Keep(PageBytes/3+1) == nil && k.Continues(); {
			parts++
		}
		return parts, nil
	})
	if err != nil || !slices.Equal(page.Keys, []int{1, 3}) || page.Next != nameOf(1) {
		t.Errorf("got %+v, %v; want the resumed key, and three parts of the next", page, err)
	}
}
