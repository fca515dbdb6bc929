package write

import (
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// A write to a linked bucket never records an expiry in [kv.Notes.Cut], because it cannot search the other cluster for a
// renewal. Otherwise:
//
//  1. The peer renews a value while the link is down.
//  2. The value expires here, and a write records a cut.
//  3. The records merge, and the cut hides the renewal in both clusters.

// checkLinks applies the rules of the bucket's links in the store's commit order. The node that admitted the write may not have
// known of a new link, whose check of the existing data misses everything that is committed later.
func (rep *Replication) checkLinks() error {
	in, findMode := rep.Request, rep.wr.pool.FindLinkMode
	if findMode == nil {
		return nil
	}
	mode := findMode(in.Key.Bucket)
	in.isLinked = mode != bucket.Unlinked
	if !in.isLinked || in.lost != nil { // a withdrawal cleans up after a write that is stored already
		return nil
	}
	b, err := rep.wr.pool.BucketOf(in.Key)
	if n := b.NOrDefault(rep.wr.pool.Defaults.N); err == nil && in.N < n && !b.Factors.Has(in.N) && !in.Factors.Has(n) {
		return mode.CheckFeatures(in.Key.Bucket, bucket.OwnN) // no change of the bucket's n explains the difference
	}
	return in.CheckLinks(mode)
}

// withCutOf returns next with the cut that old has. The expired siblings that the write has seen stay replaced.
func withCutOf(old, next kv.Record) kv.Record {
	if next.Notes == nil {
		return next
	}
	notes := kv.Notes{Base: next.Notes.Base, Void: next.Notes.Void}
	if old.Notes != nil {
		notes.Cut = old.Notes.Cut
	}
	if next.Notes = &notes; len(notes.Base)+len(notes.Void) == 0 && notes.Cut == 0 {
		next.Notes = nil
	}
	return next
}
