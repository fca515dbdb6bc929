package wholekey

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// A key's load estimates the memory and work that writing it takes, in bytes. It covers the new data and the old.
const (
	pageLoad = 8 << 20 // the most that a page has in progress
	// MaxLoad is the load of a key that is large, or whose size is unknown. A page writes 32 such keys concurrently.
	MaxLoad    = pageLoad / 32
	keyLoad    = 4 << 10
	recordLoad = 1 << 10 // for each value or item, in addition to its bytes; it covers a short name
	// byteLoad is the load of each byte to be written. A write's timeout runs while it waits for the disk behind the rest of its
	// page, so a page writes at most 512 KiB concurrently, unless 32 keys have more.
	byteLoad = 16
)

// MaxPageWrites limits the writes of a [Page], whose keys are read in one batch.
const MaxPageWrites = 1024

const (
	// maxAttempts limits the attempts at a write that misses its quorum because nodes are down.
	maxAttempts = 5
	// retryDelay leaves time for a failover, in case the key's home has failed.
	retryDelay = 250 * time.Millisecond
	// patientAttempts is how often a write waits for all replicas of a sweep, each time with less load. A node that
	// fails even the next attempt has a problem of its own, such as a stalled disk, so the sweep does without it.
	patientAttempts = 3
)

// maxInspectionAge is how long a write relies on what its page has read. A write that has waited longer reads the key again, so
// that it misses hardly more concurrent writes than it would on its own.
const maxInspectionAge = time.Second

// EstimateLoad returns the load of the given number of values and items, which have the given size in total. Each of them is
// stored with the name of the key.
func EstimateLoad(name string, records, bytes int) int {
	return min(min(records, MaxLoad/recordLoad)*max(recordLoad, len(name)*byteLoad)+min(bytes, MaxLoad)*byteLoad, MaxLoad)
}

// EstimateListedLoad returns the load of a key that was listed with [coordinator.DetailItemSizes].
func EstimateListedLoad(k *coordinator.ListedKey) int {
	switch {
	case k.Size == 0:
		return MaxLoad
	case k.Items != 0:
		return EstimateLoad(k.Name, 0, k.Size) // a listing does not count the items
	}
	return EstimateLoad(k.Name, k.Values, k.Size)
}

// EstimateOldLoad returns [Write.OldLoad] for a listed key. That is 0 if the listing has not measured the key.
func EstimateOldLoad(k *coordinator.ListedKey) int {
	if k.Size == 0 {
		return 0
	}
	return EstimateListedLoad(k)
}

// EstimateLoad returns the load of the step's new data. A page inspects only one key for each write, so a step with more keys counts
// as large.
func (s *Step) EstimateLoad() int {
	if len(s.Changes)+len(s.Reserve) > 1 || s.Journal != 0 {
		return MaxLoad
	}
	to, bytes := s.Changes[0].To, 0
	for _, op := range slices.Concat(to.Values, to.Items) {
		bytes += len(op.Item.Name) + len(op.Value)
	}
	return EstimateLoad(s.Changes[0].Key.Name, len(to.Values)+len(to.Items), bytes)
}

// Page is the work of one request of an import, copy, drop, rewind or restore of deleted data.
type Page struct {
	Writes []Write // at most [MaxPageWrites]
	// Sweep chooses the replicas. If it is nil, the writes use the bucket's quorums.
	Sweep *coordinator.Sweep
	// RetriesOnlyRefusals repeats a write only if an overloaded node has refused it. By default, a page also repeats writes
	// whose outcome is unknown, and those that have missed a quorum.
	RetriesOnlyRefusals bool
	// ReadsItemValues says that the writes read the values of the keys' old items. In a linearizable bucket, they always do.
	ReadsItemValues bool
}

// Write is the work on one key of a [Page], with its result.
type Write struct {
	Key   kv.Key
	Apply func(ctx context.Context, t Target) (changed bool, err error)
	Load  int // of the new data
	// OldLoad is that of the data that the key has now. If it is 0, the page estimates it.
	OldLoad int
	// Source is the key in another bucket that Apply reads with a procedure, if any.
	Source kv.Key
	// IsInDoubt is the first value of [Target.IsInDoubt].
	IsInDoubt bool

	Changed bool // an attempt has reported a change, even if it then failed
	Err     error
	IsLate  bool // the write had not succeeded when the page's time ran out
}

// oldKey is what a page has learned about one of its keys before writing it.
type oldKey struct {
	load        int
	readAt      time.Time // zero if the following fields are unknown
	kinds       []kv.ItemKind
	lacksValues bool // the key has no sibling either that has outlived its newest value
}

func (k oldKey) isFresh() bool { return !k.readAt.IsZero() && time.Since(k.readAt) < maxInspectionAge }

// FreshKinds returns the kinds of data that the target's page has just found under the key. If ok is false, the caller must read them.
func (t Target) FreshKinds() (kinds []kv.ItemKind, ok bool) { return t.old.kinds, t.old.isFresh() }

// WritePage applies the writes of a page, and sets their results. A failure does not cancel the other writes, because that
// could leave their keys partly written.
//
// One batched read finds the size of all keys. The writes then run concurrently, as far as their loads allow. A page of small
// keys thus takes as many serial round trips as a single key, and its writes share commits and calls to the replicas.
//
// If the nodes are overloaded, the page reduces the load in progress, and repeats only the writes that have failed.
func (w Writer) WritePage(ctx context.Context, p Page) {
	old := slices.Repeat([]oldKey{{load: MaxLoad}}, len(p.Writes))
	room, isWide := w.Throttle.beginPage(time.Now())
	if isWide {
		w.inspectKeys(ctx, &p, old)
		w.limitGroups(&p, old)
	}
	tasks := make([]*task, len(p.Writes))
	for i := range p.Writes {
		write := &p.Writes[i]
		tasks[i] = &task{
			Write: write, index: i, load: min(keyLoad+write.Load+old[i].load, MaxLoad),
			target: Target{Key: write.Key, IsInDoubt: write.IsInDoubt, old: old[i]},
		}
	}
	late := p.runTasks(ctx, tasks, &room)
	w.Throttle.endPage(time.Now(), room, isWide)
	for _, t := range late { // they fail immediately, each with the error that its caller expects
		if t.Err == nil {
			p.applyWrite(ctx, t)
		}
		t.IsLate = t.Err != nil
	}
}

// task is the state of a [Write] while its page runs.
type task struct {
	*Write

	index, load int
	target      Target
	overloads   int // how many attempts have failed because of overload
	narrowings  int // those of the window when the latest attempt began
}

// runTasks runs the tasks in order, as far as the window allows. It returns those that still wait when ctx ends.
func (p *Page) runTasks(ctx context.Context, waiting []*task, room *window) (late []*task) {
	var running sync.WaitGroup
	defer running.Wait()
	finished := make(chan *task, len(waiting))
	var pause <-chan time.Time
	for ended := ctx.Done(); ; {
		for pause == nil && len(waiting) > 0 && ctx.Err() == nil && room.tryStart(waiting[0].load) {
			t := waiting[0]
			waiting, t.narrowings = waiting[1:], room.narrowings
			running.Go(func() {
				p.applyWrite(ctx, t)
				finished <- t
			})
		}
		if room.running == 0 && (len(waiting) == 0 || ctx.Err() != nil) {
			return waiting
		}
		select {
		case <-ended:
			ended = nil
		case <-pause:
			pause = nil
		case t := <-finished:
			delay, repeats := p.recordAttempt(t, room)
			if delay > 0 {
				pause = time.After(delay)
			}
			if repeats {
				at, _ := slices.BinarySearchFunc(waiting, t, func(a, b *task) int { return a.index - b.index })
				waiting = slices.Insert(waiting, at, t)
			}
		}
	}
}

// recordAttempt adjusts the window to a task's result. It returns how long the page should pause, and whether
// the task should run again.
func (p *Page) recordAttempt(t *task, room *window) (pause time.Duration, repeats bool) {
	if room.running -= t.load; t.Err == nil {
		room.recordSuccess(t.load)
	}
	if t.IsLate || !needsLessLoad(t.Err) {
		return 0, false
	}
	t.overloads++
	pause = room.recordOverload(t.narrowings)
	return pause, !room.isStuck() && (!p.RetriesOnlyRefusals || isRefusal(t.Err))
}

// limitGroups raises the loads of the keys in large groups, so that they do not all run concurrently. In a linearizable bucket,
// a key group remembers only so many replies for retries.
func (w Writer) limitGroups(p *Page, old []oldKey) {
	groups := map[kv.Key][]int{}
	for i := range p.Writes {
		for _, key := range []kv.Key{p.Writes[i].Key, p.Writes[i].Source} {
			if b, _ := w.Store.BucketOf(key); b.HasHomes { // the write reports an unusable bucket
				groups[key.Log()] = append(groups[key.Log()], i)
			}
		}
	}
	limit := w.Store.ProceduresPerKey()
	for _, writes := range groups {
		if len(writes) > limit {
			for _, i := range writes {
				old[i].load = max(old[i].load, pageLoad/limit-keyLoad)
			}
		}
	}
}

// inspectKeys reads the keys of a page in one batch, and fills in old. It skips those whose read fails.
func (w Writer) inspectKeys(ctx context.Context, p *Page, old []oldKey) {
	reads, records := make([]*coordinator.Request, len(p.Writes)), make([]kv.Record, len(p.Writes))
	hasHomes := make([]bool, len(p.Writes))
	for i := range p.Writes {
		o := p.Sweep.ChooseOptions(coordinator.Options{R: coordinator.Quorum})
		b, _ := w.Store.BucketOf(p.Writes[i].Key) // the read of an unusable bucket fails
		if hasHomes[i] = b.HasHomes; b.HasHomes { // the home reads the key again, so an estimate is enough
			o.R = coordinator.One
		}
		reads[i] = &coordinator.Request{Query: coordinator.Query{
			Options: o, Key: p.Writes[i].Key, NoValues: true, Counts: message.ItemKinds,
			Inspect: func(own kv.Record) { records[i].Live = slices.Clone(own.Live) },
		}}
	}
	began := time.Now()
	w.Store.Batch(ctx, reads)
	for i, r := range reads {
		if r.Err != nil || !hasExactCounts(&r.QueryResult) {
			continue
		}
		old[i] = describeKey(r.Query.Key.Name, &r.QueryResult, records[i], p.ReadsItemValues || hasHomes[i])
		if old[i].load = cmp.Or(p.Writes[i].OldLoad, old[i].load); !hasHomes[i] {
			old[i].readAt = began
		}
	}
}

func hasExactCounts(got *coordinator.QueryResult) bool {
	for _, count := range got.Counts {
		if !count.Known {
			return false
		}
	}
	return true
}

// describeKey interprets a query that has counted a key's items. own is the record of the key's values.
func describeKey(name string, got *coordinator.QueryResult, own kv.Record, readsItemValues bool) oldKey {
	k := oldKey{lacksValues: !got.Own.Exists}
	for _, v := range own.Live {
		k.load += max(int(v.Value.Length), len(v.Value.Inline))
		k.lacksValues = k.lacksValues && v.Value.Kind == kv.KindTombstone
	}
	if got.Own.Exists {
		k.kinds = append(k.kinds, 0)
	}
	for i, count := range got.Counts {
		switch kind := message.ItemKinds[i]; {
		case count.Len() == 0:
		case readsItemValues && message.HasItemValues(kind):
			k.kinds, k.load = append(k.kinds, kind), MaxLoad
		default:
			k.kinds, k.load = append(k.kinds, kind), k.load+EstimateLoad(name, int(min(count.Len(), MaxLoad)), 0)
		}
	}
	return k
}

// applyWrite makes one attempt at a write, or several while nodes are down.
func (p *Page) applyWrite(ctx context.Context, t *task) {
	run := p.Sweep.Run
	if t.overloads < patientAttempts {
		run = p.Sweep.RunPatiently
	}
	for attempt := 1; ; attempt++ {
		t.Err = run(coordinator.Options{}, func(o coordinator.Options) error {
			t.target.Options = o
			changed, err := t.Apply(ctx, t.target)
			t.Changed, t.target.old = t.Changed || changed, oldKey{} // a failed attempt may have changed the key
			t.target.IsInDoubt = t.target.IsInDoubt || !isRefusal(err)
			return err
		})
		if attempt == maxAttempts || !lacksReplicas(t.Err) || p.RetriesOnlyRefusals || deadline.Sleep(ctx, retryDelay) != nil {
			break
		}
	}
	t.IsLate = t.Err != nil && ctx.Err() != nil
}

// isRefusal reports whether the request that failed with err has changed nothing.
func isRefusal(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Outcome == kv.NotApplied
}

// needsLessLoad reports whether the other writes of a page are enough to cause err. Besides overloading a node, they can do that in
// two ways. They can delay a write until its key group no longer remembers whether it has run, because [Writer.limitGroups] limits
// only how many run concurrently. And each of them that times out can end the term of the key's home, or fail over to another one.
func needsLessLoad(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok {
		return false
	}
	// [Write.Apply] may have put a subject in front of the cause.
	isDeposed := (e.Code == kv.CodeNotReady || e.Code == kv.CodeQuorumUnreached) && strings.Contains(e.Message, message.ErrRivalHomes.Error())
	return message.IsOverload(e) || e.Code == kv.CodeWriteIDExpired || isDeposed
}

// lacksReplicas reports whether a request has missed its quorum for a reason other than overload.
func lacksReplicas(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == kv.CodeQuorumUnreached && !message.IsOverload(err)
}
