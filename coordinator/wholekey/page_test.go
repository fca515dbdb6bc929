package wholekey

import (
	"context"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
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
		"values of 16 KiB": {load: EstimateLoad("k", 1, 16<<10), pages: 1, want: 32},
		"long names":       {load: EstimateLoad(strings.Repeat("k", 2000), 10, 0), pages: 1, want: 32},
		"large old values": {store: uniformStore{valueBytes: 1 << 20}, pages: 1, want: 32},
		"unknown sizes":    {store: uniformStore{err: &kv.Error{Code: kv.CodeTimeout}}, pages: 1, want: 32},
		"one key group":    {store: uniformStore{hasHomes: true}, pages: 1, want: 42},
		"many pages":       {pages: MaxWidePages + 2, want: MaxWidePages*500 + 2*32},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := Writer{Store: c.store, Throttle: new(Throttle)}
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
			if pages.Wait(); len(started) != cap(started) || w.Throttle.widePages > 0 {
				t.Errorf("%s: %d writes have run, and %d pages still count as wide", name, len(started), w.Throttle.widePages)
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
			if failFirst.Do(func() { err = &kv.Error{Code: kv.CodeQuorumUnreached} }); err == nil {
				time.Sleep(maxInspectionAge)
			}
			return true, err
		})
		Writer{Store: uniformStore{}, Throttle: new(Throttle)}.WritePage(t.Context(), p)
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

// slowNodes fails the writes that begin while more than capacity others run.
type slowNodes struct {
	capacity int
	err      error

	mu                     sync.Mutex
	running, peak, refused int
	written                map[string]int
}

func (n *slowNodes) apply(_ context.Context, to Target) (bool, error) {
	n.mu.Lock()
	n.running++
	fits := n.running <= n.capacity
	n.peak = max(n.peak, n.running)
	n.mu.Unlock()
	time.Sleep(10 * time.Millisecond)
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.running--; !fits {
		n.refused++
		return false, n.err
	}
	n.written[to.Key.Name]++
	return true, nil
}

// writePage writes 500 small keys, and returns how many have failed.
func (n *slowNodes) writePage(ctx context.Context, w Writer, onlyRefusals bool) (failed int) {
	n.peak, n.refused, n.written = 0, 0, map[string]int{}
	p := newPage("b", 0, n.apply)
	p.RetriesOnlyRefusals = onlyRefusals
	w.WritePage(ctx, p)
	for _, write := range p.Writes {
		if write.Err != nil || n.written[write.Key.Name] != 1 {
			failed++
		}
	}
	return failed
}

var (
	errRefused   = &kv.Error{Code: kv.CodeOverloaded, Outcome: kv.NotApplied}
	errTimedOut  = &kv.Error{Code: kv.CodeTimeout, Outcome: kv.Unknown}
	errOvertaken = &kv.Error{Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown}
	errDeposed   = &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: "line 7: " + message.ErrRivalHomes.Error()}
)

func TestPageAdaptsToSlowNodes(t *testing.T) {
	busyReplica := &kv.Error{Code: kv.CodeQuorumUnreached, Failed: []kv.Failure{{Node: "n2", Reason: "overloaded: try again later"}}}
	for _, err := range []error{errRefused, errTimedOut, errOvertaken, errDeposed, busyReplica} {
		for _, capacity := range []int{1, 20} {
			synctest.Test(t, func(t *testing.T) {
				w, nodes := Writer{Store: uniformStore{}, Throttle: new(Throttle)}, slowNodes{capacity: capacity, err: err}
				if failed := nodes.writePage(t.Context(), w, false); failed > 0 || nodes.refused > 1000 {
					t.Errorf("%v, capacity %d: %d keys were not written once, after %d failures", err, capacity, failed, nodes.refused)
				}
				if nodes.writePage(t.Context(), w, false); nodes.peak > 2*capacity {
					t.Errorf("%v, capacity %d: the next page has %d concurrent writes", err, capacity, nodes.peak)
				}
				nodes.capacity = 500
				if nodes.writePage(t.Context(), w, false); nodes.peak < 50 {
					t.Errorf("%v: a page widens to only %d writes after the overload", err, nodes.peak)
				}
				time.Sleep(overloadMemory)
				if nodes.writePage(t.Context(), w, false); nodes.peak != 500 {
					t.Errorf("%v: a much later page has only %d concurrent writes", err, nodes.peak)
				}
			})
		}
	}
}

func TestPageOutlastsRivalHomes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attempts := 0
		p := newPage("b", 0, func(context.Context, Target) (bool, error) {
			if attempts++; attempts > maxAttempts {
				return true, nil
			}
			return false, message.WithCause(message.ErrRivalHomes, &kv.Error{Code: kv.CodeQuorumUnreached})
		})
		p.Writes = p.Writes[:1]
		if (Writer{Store: uniformStore{}}).WritePage(t.Context(), p); p.Writes[0].Err != nil {
			t.Errorf("after %d attempts: %v", attempts, p.Writes[0].Err)
		}
	})
}

func TestPageGivesUp(t *testing.T) {
	for name, c := range map[string]struct {
		err              error
		capacity, failed int
		onlyRefusals     bool
	}{
		"nodes that refuse everything": {err: errRefused, failed: 500},
		"nodes that are down":          {err: &kv.Error{Code: kv.CodeQuorumUnreached}, failed: 500},
		"homes that stay rivals":       {err: errDeposed, failed: 500},
		"unknown outcomes":             {err: errTimedOut, capacity: 20, onlyRefusals: true, failed: 480},
		"overtaken writes":             {err: errOvertaken, capacity: 20, onlyRefusals: true, failed: 480},
		"refusals":                     {err: errRefused, capacity: 20, onlyRefusals: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			nodes, began := slowNodes{capacity: c.capacity, err: c.err}, time.Now()
			failed := nodes.writePage(t.Context(), Writer{Store: uniformStore{}, Throttle: new(Throttle)}, c.onlyRefusals)
			if took := time.Since(began); failed != c.failed || took > 30*time.Second {
				t.Errorf("%s: %d keys have failed after %v, want %d", name, failed, took, c.failed)
			}
		})
	}
}

// A key that never had its turn must not look like a success.
func TestPageReportsLateKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		p := newPage("b", MaxLoad, func(context.Context, Target) (bool, error) { return false, errRefused })
		Writer{Store: uniformStore{}}.WritePage(ctx, p)
		for _, w := range p.Writes {
			if w.Err == nil || !w.IsLate {
				t.Fatalf("key %s: error %v, late %t", w.Key.Name, w.Err, w.IsLate)
			}
		}
	})
}

func TestRetryAfterTimeoutIsInDoubt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		results, doubts := []error{errRefused, errTimedOut, errRefused, nil}, ""
		p := newPage("b", 0, func(_ context.Context, to Target) (_ bool, err error) {
			err, results, doubts = results[0], results[1:], doubts+","+strconv.FormatBool(to.IsInDoubt)
			return false, err
		})
		p.Writes = p.Writes[:1]
		if (Writer{Store: uniformStore{}}).WritePage(t.Context(), p); doubts != ",false,false,true,true" {
			t.Errorf("the attempts were in doubt:%s", doubts)
		}
	})
}

// setStore holds the members that were written to a set, and refuses the second mutation.
type setStore struct {
	uniformStore

	members   []coordinator.Entry
	mutations int
}

func (*setStore) Defaults() coordinator.Defaults { return coordinator.Defaults{} }

func (*setStore) KindsOf(context.Context, coordinator.Options, kv.Key) ([]kv.ItemKind, error) {
	return []kv.ItemKind{kv.ItemSet}, nil
}

func (*setStore) Get(context.Context, coordinator.Get) (coordinator.GetResult, error) {
	return coordinator.GetResult{}, nil
}

func (s *setStore) Query(context.Context, coordinator.Query) (coordinator.QueryResult, error) {
	return coordinator.QueryResult{Pages: []coordinator.EntryPage{{Items: s.members}}}, nil
}

func (s *setStore) Mutate(_ context.Context, m coordinator.Mutation) (done coordinator.MutationResult, err error) {
	if s.mutations++; s.mutations == 2 {
		return done, errRefused
	}
	for _, op := range m.Ops {
		s.members = append(s.members, coordinator.Entry{Name: op.Item.Name})
	}
	return done, nil
}

func TestRetriedStepAcceptsItsOwnWrites(t *testing.T) {
	var to Contents
	for i := range coordinator.MaxOps + 1 {
		to.Items = append(to.Items, kv.Op{Verb: kv.VerbSet, Item: kv.Item{Kind: kv.ItemSet, Name: strconv.Itoa(i)}})
	}
	change, _ := PlanChange(kv.Key{Bucket: "b", Name: "k"}, Contents{}, to, false)
	store, step := new(setStore), Step{Changes: []Change{change}}
	w := Writer{Store: store, Clock: kv.NewClock(time.Now)}
	if _, err := w.Apply(t.Context(), step, true); !isRefusal(err) {
		t.Fatalf("the first attempt: %v", err)
	}
	if out, err := w.Apply(t.Context(), step, true); err != nil || out.Unexpected != "" || len(store.members) != len(to.Items) {
		t.Errorf("the retry has left %d members: %+v, %v", len(store.members), out, err)
	}
}
