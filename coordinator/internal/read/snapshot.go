package read

import (
	"cmp"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// This file lets the reads of one command check that they have seen the same version: see [message.Snapshot].

// BuildItemQuery returns the query that the replicas receive, without its ranges.
func (q *Query) BuildItemQuery() *message.ItemQuery {
	// Always request the collections' sizes if the caller wants to know why a key is absent (q.Absence). With
	// CountIfEmpty, a replica that holds an expired value could leave them out.
	u := &message.ItemQuery{Items: q.Items, Counts: q.Counts, CountIfEmpty: q.Kinds && q.Absence == nil, Scores: q.scores, At: q.At}
	if !q.isInSnapshot() || !q.readsItems() {
		return u
	}
	// The counts carry the digests that identify the version. Those that the caller asked for keep their positions.
	u.CountIfEmpty, u.Counts = false, slices.Clip(u.Counts)
	for _, kind := range message.ItemKinds {
		if !slices.Contains(u.Counts, kind) {
			u.Counts = append(u.Counts, kind)
		}
	}
	return u
}

func (q *Query) isInSnapshot() bool { return q.Atomic && q.Snapshot != nil }

func (q *Query) readsItems() bool {
	return len(q.Items)+len(q.Ranges) > 0 || q.scores != nil || (len(q.Counts) > 0 && !q.Kinds)
}

// findCutoff returns the time before which the key's data has expired, according to the latest read.
func (pr *presenter) findCutoff() kv.HLC {
	return pr.found.Merged.Over(pr.chooseTime())
}

// chooseTime returns the time at which the query checks expiries.
func (pr *presenter) chooseTime() kv.HLC {
	return cmp.Or(pr.query.At, pr.found.readTime(pr.rd.pool.Clock))
}

// checkSnapshot returns [message.ErrChanged] if the latest read, which was judged by the given cutoff, saw another
// version of the key than the command's earlier reads.
func (pr *presenter) checkSnapshot(cutoff kv.HLC) error {
	q, own := &pr.query, &pr.found.Merged
	if !q.isInSnapshot() {
		return nil
	}
	cutoff = max(cutoff, own.LastExpiry(pr.chooseTime()))
	v := message.KeyVersion{Own: kv.ETag(own.Live), Cutoff: cutoff, HasItems: q.readsItems() || (q.Kinds && !own.Shows(0))}
	if v.HasItems {
		v.Items, v.Records = pr.found.digestItems()
	}
	return q.Snapshot.Observe(q.Key.Name, v)
}

// digestItems returns a number that changes with every write to the key's collections, or 0 if the replies
// provide none. It also returns the number of their records.
func (res *Result) digestItems() (digest, records uint64) {
	sums := res.ItemSums()
	if len(sums) == len(message.ItemKinds) && !slices.ContainsFunc(sums, func(s message.ItemSum) bool { return !s.Known }) {
		for _, s := range sums {
			digest, records = digest^s.Sum, records+s.Records
		}
		return digest | 1, records
	}
	// The replicas are still counting, or a full disk keeps them from agreeing. The version of an idle log record
	// serves too, although it also changes with the other keys of the group.
	if res.FromHome || !res.hasIdleLog() {
		return 0, 0
	}
	for i := range res.Replies {
		if r := &res.Replies[i]; r.Err == nil && r.ItemResult != nil {
			log, _ := r.ItemResult.LogSummary(len(res.Items))
			return xxhash.Sum64(kv.AppendRecord(nil, log)) | 1, 0
		}
	}
	return 0, 0
}

// findLatestStamp returns an upper bound on the timestamps of the key's record and of the visible items that the
// replicas have counted.
func (res *Result) findLatestStamp() kv.HLC {
	latest := res.Merged.LatestStamp()
	for i := range res.Replies {
		if r := &res.Replies[i]; r.Err == nil && r.ItemResult != nil {
			for _, count := range r.ItemResult.Counts {
				latest = max(latest, count.Last)
			}
		}
	}
	return latest
}

// IsLinearizableRead is [ReadsAtomically] for options whose defaults are not filled in yet.
func (rd *Reader) IsLinearizableRead(key kv.Key, o message.Options) bool {
	b, err := rd.pool.BucketOf(key)
	if err == nil {
		o, err = rd.pool.ResolveOptions(key, o)
	}
	return err == nil && ReadsAtomically(&b, o)
}
