package quarantine

import (
	"context"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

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
