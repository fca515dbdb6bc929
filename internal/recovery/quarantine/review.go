package quarantine

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// Wake says that more was merged from other owners, or put away.
func (q *Quarantine) Wake() { notify.Set(q.woken) }

// taken says that a record of a partition was taken out of quarantine.
func (q *Quarantine) taken(partition uint16) {
	q.mu.Lock()
	q.fewer[partition] = struct{}{}
	q.mu.Unlock()
	q.Wake()
}

// progress is how far the records in quarantine of a partition were looked at.
type progress struct {
	records uint64
	moves   uint64      // as of when they were counted
	judged  uint64      // the fall after which they were judged; 0: not since the start
	owners  []kv.NodeID // of the partition, when they were judged: the node may own more keys since
	asked   []kv.NodeID // the owners of the partition when the owners of its keys were asked
}

// Run judges records until ctx ends: each partition once the node has merged what
// the other owners hold of it, what is left of an earlier start first. What is
// kept is judged again when the partition has other owners, or after the next start,
// and its owners are asked from time to time.
func (q *Quarantine) Run(ctx context.Context) {
	q.moves.Add(1)
	q.Wake()
	known := make(map[uint16]progress)
	var again <-chan time.Time
	for rest := askAgain; ; {
		select {
		case <-q.woken:
		case <-again:
			forgetAsked(known)
		case <-ctx.Done():
			return
		}
		if err := q.releaseAll(ctx, known); err != nil && ctx.Err() == nil {
			q.Log.Warn("quarantine could not be read", zap.Error(err))
		}
		asked, err := q.askOwners(ctx, known)
		switch {
		case err != nil && ctx.Err() == nil:
			q.Log.Info("records in quarantine wait for the owners of their keys", zap.Error(err))
			again, rest = time.After(askAgain), askAgain
		case asked && q.Len() > 0:
			again, rest = time.After(rest), min(2*rest, askRarely)
		}
	}
}

// releaseAll judges whatever can be judged, and notes in known how far it came.
func (q *Quarantine) releaseAll(ctx context.Context, known map[uint16]progress) error {
	noted, err := partitions(q.Facts)
	if err != nil {
		return err
	}
	q.recount(known)
	maps.DeleteFunc(known, func(p uint16, _ progress) bool { return !slices.Contains(noted, p) })
	var held uint64
	for _, p := range noted {
		if known[p], err = q.count(ctx, p, known[p]); err != nil {
			return err
		}
		held += known[p].records
	}
	q.held.Store(held)
	for _, p := range noted {
		known[p], err = q.releaseDue(ctx, p, known[p])
		if err != nil && ctx.Err() == nil {
			q.Log.Warn("quarantine could not be judged", zap.Uint16("partition", p), zap.Error(err))
		}
	}
	return nil
}

// recount has partitions counted again from which records were taken.
func (q *Quarantine) recount(known map[uint16]progress) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for p := range q.fewer {
		was := known[p]
		was.records, was.moves = 0, 0
		known[p] = was
	}
	clear(q.fewer)
}

// count counts what is in quarantine of a partition, where more may have come.
func (q *Quarantine) count(ctx context.Context, partition uint16, was progress) (progress, error) {
	moves := q.moves.Load()
	if was.moves >= moves {
		return was, nil
	}
	was.records = 0
	err := q.Records.Scan(partition, func(kv.Key, kv.Record) error {
		was.records++
		return ctx.Err()
	})
	if err != nil {
		return was, err
	}
	if was.moves = moves; was.records == 0 {
		was.judged = 0 // so that the note of the partition is removed
	}
	return was, nil
}

// releaseDue judges what is in quarantine of a partition, where that is due.
func (q *Quarantine) releaseDue(ctx context.Context, partition uint16, was progress) (progress, error) {
	missing, fall := q.missing(partition)
	owners := q.Owners(partition, kv.MaxN)
	judged := was.judged >= fall && (was.judged == 0 || slices.Equal(was.owners, owners))
	if len(missing) > 0 || !q.owns(partition) || judged || !q.Standing.Registered() || ctx.Err() != nil {
		return was, ctx.Err()
	}
	done, err := q.release(ctx, partition)
	was.records -= min(was.records, uint64(done.dropped+done.restored))
	if err != nil {
		return was, err
	}
	was.judged, was.owners, was.records, was.asked = fall, slices.Clone(owners), uint64(done.kept), nil
	return was, nil
}

// owns reports whether the node is an owner of a partition. If not, it merges nothing
// of it, and only the owners can tell what of the quarantine is known.
func (q *Quarantine) owns(partition uint16) bool {
	return slices.Contains(q.Owners(partition, kv.MaxN), q.Self)
}

// missing returns the owners from which the node has still to merge a partition before
// it judges what is in quarantine of it, and the number of the fall that this makes up
// for.
func (q *Quarantine) missing(partition uint16) (from []kv.NodeID, fall uint64) {
	if !q.owns(partition) {
		return nil, 0
	}
	return q.Standing.Sources(partition, q.Owners(partition, kv.MaxN))
}

// releaseCount counts what became of the records of a partition.
type releaseCount struct{ dropped, restored, kept int }

// release judges the records in quarantine of a partition. The node must have
// merged it from every other owner since they were put away.
func (q *Quarantine) release(ctx context.Context, partition uint16) (releaseCount, error) {
	var out releaseCount
	then, ok, err := noteOf(q.Facts, partition)
	if err != nil || !ok {
		return out, err
	}
	err = q.inBatches(ctx, partition, func(keys []kv.Key, _ []kv.Record) error {
		return q.decide(ctx, partition, keys, then.number, &out)
	})
	if err == nil && out.kept == 0 {
		err = q.Facts.Update(factOf(partition), func([]byte) ([]byte, error) { return nil, nil })
	}
	if err != nil {
		return out, fmt.Errorf("release partition %d from quarantine: %w", partition, err)
	}
	return out, nil
}

// inBatches calls fn with all records in quarantine of a partition, some at a time: each
// decision is synced, which costs as much for one as for many.
func (q *Quarantine) inBatches(ctx context.Context, partition uint16, fn func([]kv.Key, []kv.Record) error) error {
	var keys []kv.Key
	var records []kv.Record
	err := q.Records.Scan(partition, func(key kv.Key, r kv.Record) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		keys, records = append(keys, key), append(records, r)
		if len(keys) < batchLen {
			return nil
		}
		err := fn(keys, records)
		keys, records = keys[:0], records[:0]
		return err
	})
	if err != nil || len(keys) == 0 {
		return err
	}
	return fn(keys, records)
}

func (q *Quarantine) decide(ctx context.Context, partition uint16, keys []kv.Key, then uint64, out *releaseCount) error {
	verdicts, err := q.Records.Decide(ctx, partition, keys, func(i int, quarantined, present kv.Record, now uint64) Verdict {
		return q.judge(partition, keys[i], quarantined, present, then, now)
	})
	if err != nil {
		return err
	}
	kept := out.kept
	for _, v := range verdicts {
		switch v {
		case Drop:
			out.dropped++
		case Restore:
			out.restored++
		case Keep:
			out.kept++
		}
	}
	q.less(len(keys) - (out.kept - kept))
	return nil
}

// less says that some records have left the quarantine.
func (q *Quarantine) less(records int) { q.held.Add(-uint64(records)) }

// Verdict says what becomes of a record in quarantine.
type Verdict = reap.Verdict

// The verdicts: see [reap.Judge].
const (
	Keep    = reap.Keep
	Drop    = reap.Drop
	Restore = reap.Restore
)

// judge is [reap.Judge], but keeps what was held for another node: restored here, it
// would be served by nobody.
func (q *Quarantine) judge(partition uint16, key kv.Key, quarantined, present kv.Record, then, now uint64) Verdict {
	verdict := reap.Judge(key, quarantined, present, then, now)
	if verdict == Restore && !slices.Contains(q.Owners(partition, int(max(quarantined.NMax, present.NMax))), q.Self) {
		return Keep
	}
	return verdict
}

// refusedAfter is the age at which every coordinator refuses a write id, whatever the
// clocks of two of them differ by.
const refusedAfter = 2 * coordinator.WriteIDWindow

// judgeElsewhere decides on a record that this node cannot merge, beside what the owners of
// its key have seen: it goes if they know it. A receipt also goes once it is old. Until then
// the node may become an owner, and merge the increment: it needs the receipt with it, as
// long as another attempt may come under the same write id.
func judgeElsewhere(key kv.Key, quarantined, present kv.Record, now time.Time) Verdict {
	_, id, receipt := key.Received()
	spent := receipt && now.Sub(id.Issued()) > refusedAfter
	if spent || reap.Judge(key.Own(), quarantined, present, 0, 1) == Drop { // as if something was reaped: nothing is merged
		return Drop
	}
	return Keep
}

// A node merges nothing of keys that it does not own, and may not have merged yet what
// it owns since the layout changed. Then its own records cannot tell whether what it has
// in quarantine is known. The owners can. As long as a member has a record in quarantine,
// no delete of its key is reaped.

const (
	askTimeout  = 10 * time.Second
	askParallel = 8
	// askAgain is how long the node waits after an owner did not answer, and before it
	// first asks again for what was not known: that may have been on its way between
	// them. It waits twice as long each time, up to askRarely.
	askAgain, askRarely = time.Minute, 24 * time.Hour
)

// askOwners drops what the owners of its key know, in all partitions of which they were
// not asked since they own them. It notes in known how far it came, and reports whether
// it asked anybody. Partitions whose owners do not answer do not hold up the others.
func (q *Quarantine) askOwners(ctx context.Context, known map[uint16]progress) (asked bool, err error) {
	if !q.Standing.Registered() || !q.Member() {
		return false, nil
	}
	parts, err := partitions(q.Facts)
	if err != nil {
		return false, err
	}
	var failed error
	for _, p := range parts {
		was, owners := known[p], q.Owners(p, kv.MaxN)
		if missing, _ := q.missing(p); len(missing) > 0 || was.records == 0 || slices.Equal(was.asked, owners) {
			continue
		}
		asked = true
		dropped, err := q.askAbout(ctx, p)
		was.records -= min(was.records, uint64(dropped))
		if err == nil {
			was.asked = slices.Clone(owners)
		}
		known[p] = was
		if ctx.Err() != nil {
			return asked, ctx.Err()
		}
		if err != nil && failed == nil {
			failed = fmt.Errorf("ask the owners of what is in quarantine of partition %d: %w", p, err)
		}
	}
	if kept := q.Len(); asked && failed == nil && kept > 0 {
		q.Log.Warn("records of a disk that was set back stay in quarantine: no owner has them, and they may have been deleted: "+
			"see starling quarantine", zap.Uint64("records", kept))
	}
	return asked, failed
}

// askAbout drops what the owners know of a partition, and returns how many records that
// were.
func (q *Quarantine) askAbout(ctx context.Context, partition uint16) (dropped int, err error) {
	err = q.inBatches(ctx, partition, func(keys []kv.Key, records []kv.Record) error {
		present, err := q.presentOf(ctx, keys, records)
		if err != nil {
			return err
		}
		verdicts, err := q.Records.Decide(ctx, partition, keys, func(i int, quarantined, _ kv.Record, _ uint64) Verdict {
			return judgeElsewhere(keys[i], quarantined, present[i], q.Now())
		})
		if err != nil {
			return err
		}
		gone := len(slices.DeleteFunc(verdicts, func(v Verdict) bool { return v != Drop }))
		dropped += gone
		q.less(gone)
		return nil
	})
	return dropped, err
}

// presentOf asks the owners of some keys for what they have seen: a quorum of them, so
// that no later read misses it.
func (q *Quarantine) presentOf(ctx context.Context, keys []kv.Key, records []kv.Record) ([]kv.Record, error) {
	present := make([]kv.Record, len(keys))
	var group errgroup.Group
	group.SetLimit(askParallel)
	for i, key := range keys {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, askTimeout)
			defer cancel()
			got, err := q.Requests.Get(ctx, coordinator.Get{
				Options: coordinator.Options{N: int(records[i].NMax), R: coordinator.Quorum}, Key: key, Monotonic: true, NoValues: true,
			})
			present[i].Clock = got.Token.Seen
			return err
		})
	}
	return present, group.Wait()
}

// forgetAsked has the owners asked again.
func forgetAsked(known map[uint16]progress) {
	for p, was := range known {
		was.asked = nil
		known[p] = was
	}
}
