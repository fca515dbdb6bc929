package check

import (
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// Access classifies a request by how it depends on the stored data.
type Access int

// These are the classes of request that [MustSucceed] distinguishes.
const (
	Reads   Access = iota + 1
	Appends        // a put or delete that replaces only what its context covers
	Updates        // an overwrite, an increment, or a change to a collection
	Decides        // a conditional write, or a change of a TTL
	Revives        // a change to the counter, collections or TTL of a key that has expired
)

// Demand describes a request to a bucket without homes.
type Demand struct {
	Access Access
	N      int
	Quorum int // r or w
	Sloppy bool
	IsCRDT bool // the request changes a counter or a collection
}

// Reach counts the nodes that could reach each other, and the node that received a request, for as long as the request lasted.
type Reach struct {
	Replicas  int
	InSync    int // those of the replicas that were not catching up after data loss
	Fallbacks int // members that are not replicas of the key
}

// MustSucceed reports whether the cluster must serve a request. It is the table under "Availability" in DESIGN.md.
func MustSucceed(d Demand, r Reach) bool {
	majority, nodes := d.N/2+1, r.Replicas
	if d.Sloppy && (r.Replicas > 0 || !d.IsCRDT) {
		nodes += r.Fallbacks
	}
	switch {
	case d.Access == Reads:
		return r.InSync >= d.Quorum
	case d.Access == Revives:
		return nodes >= d.Quorum && r.InSync >= max(majority, d.N-d.Quorum+1)
	case d.Access == Decides, d.Access == Updates && !d.Sloppy && d.Quorum >= majority:
		return nodes >= d.Quorum && r.InSync >= majority
	}
	return nodes >= d.Quorum
}

// IsCovered reports whether [MustSucceed] applies to an operation. It does not to requests that need particular nodes: procedures,
// requests to a home, and reads that must reflect a context or a session.
func (h *History) IsCovered(o *Operation) bool {
	hasHome := o.Key == h.plan.HomedKey-1 || (h.plan.Mix != nil && h.plan.Mix.Bucket.Home)
	hasFloor := o.Kind == plan.Read && (o.InSession || o.HasContext)
	isInvalid := o.Kind == plan.Expire && o.Sloppy
	return !hasHome && !hasFloor && !isInvalid && !o.Kind.TakesNumber()
}

// DescribeDemand returns the class and the quorum of an operation.
func (h *History) DescribeDemand(o *Operation) Demand {
	d := Demand{Access: h.classifyAccess(o), N: o.N, Quorum: o.W, Sloppy: o.Sloppy, IsCRDT: o.Kind.IsTyped()}
	switch {
	case o.BucketDefaults:
		d.Quorum = o.N/2 + 1
	case d.Access == Reads:
		d.Quorum = o.R
	}
	return d
}

func (h *History) classifyAccess(o *Operation) Access {
	isLastWriteWins := h.plan.Mix != nil && h.plan.Mix.IsLastWriteWins()
	switch {
	case o.Kind == plan.Read, o.Kind == plan.Query:
		return Reads
	case (o.Kind == plan.Expire || o.Kind.IsTyped()) && h.mayKeyHaveExpired(o.Key):
		return Revives
	case o.Kind == plan.Expire, o.Condition == plan.IfMatch, o.Condition == plan.IfAbsent:
		return Decides
	case o.Condition == plan.Overwrite, o.Kind.IsTyped() && o.Kind != plan.PutNumber, isLastWriteWins && !o.HasContext:
		return Updates
	}
	return Appends
}

// mayKeyHaveExpired reports whether a TTL of the key may have run out.
func (h *History) mayKeyHaveExpired(key int) bool {
	return h.plan.Mix != nil && h.hasOp(key, func(e *Operation) bool {
		return h.ttlOf(e) > 0 && e.BeginTime+h.ttlOf(e)-clockError <= h.now()
	})
}

// MayHaveForgottenID reports whether a busy key may be unable to tell an attempt at o from a repetition. That takes [kv.MaxIDs] newer
// IDs. For an attempt that is marked as the first, it also takes a retry that is as new as o's ID, both by its own ID and in fact.
func (h *History) MayHaveForgottenID(o *Operation, isFirst bool) bool {
	newer, hasRetry := 0, !isFirst
	h.ForEachWrite(o.Key, func(w *Operation) {
		if w.issuedAt()+plan.Tick < o.issuedAt() {
			return
		}
		newer++
		hasRetry = hasRetry || (w.IsRetried && (w.End == 0 || o.ClockError > kv.MaxClientLead || w.EndTime+plan.Tick >= o.issuedAt()))
	})
	return o.HasWriteID && newer > kv.MaxIDs && hasRetry
}

// issuedAt returns the virtual time in the operation's write ID.
func (r *Operation) issuedAt() time.Duration { return r.BeginTime + r.ClockError }
