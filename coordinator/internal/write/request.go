package write

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Writer writes keys and their items to a quorum of replicas. It is safe for concurrent use.
type Writer struct {
	pool     *fanout.Pool
	reader   Reader
	newActor func() vclock.Actor // bound once, which saves each write an allocation

	// MaxListedIncrements is the most increments that one sum lists: see [kv.ListIncrement]. Only tests change it.
	MaxListedIncrements int
	unconfirmed         unconfirmedWrites
}

// Reader is the part of [read.Reader] that reads the data on which a write depends.
type Reader interface {
	Collect(ctx context.Context, p quorum.Plan, q read.Request) (read.Result, error)
	LimitToPrompt(p quorum.Plan, q read.Request) read.Request
	StoreOnMajority(ctx context.Context, p quorum.Plan, key kv.Key, back read.WriteBack) error
	FillKinds(ctx context.Context, o message.Options, key kv.Key, found *read.Result) error
	FetchBlob(ctx context.Context, key kv.Key, known *read.Result, d vclock.Dot) (kv.Blob, error)
	Probe(p quorum.Plan, key kv.Key, id kv.NodeID)
	FindDuplicates(ctx context.Context, retries read.RetriedIncrements, source *read.Result) (read.Duplicates, error)
	IsRetrySettled(counter kv.Key, id kv.WriteID) bool
}

// NewWriter returns a writer that reaches replicas through pool.
func NewWriter(pool *fanout.Pool, reader Reader) *Writer {
	return &Writer{pool: pool, reader: reader, newActor: pool.NewActor, MaxListedIncrements: 256}
}

// Request is a write as the coordinating node executes it. The client's options are in [message.Put].
//
// It holds data, and answers questions about the write. [preReader] reads other replicas for it, [assigner] or [mutator] computes its new
// records, and [Replication] sends them.
type Request struct {
	message.Put
	findings

	// GroupChanges holds changes to several keys that must be stored atomically. Such keys form a group, and
	// Key then names the record that stands for the whole group. Only a home can store them.
	GroupChanges []Change

	// These fields describe the attempt.
	IsFirstAttempt bool      // see [message.ForwardRequest]; it is also set if the write has no id
	isEarlyRetry   bool      // it is a retry whose id lies in the future: see [kv.Record.WithEarlyRetry]
	fallbackFor    kv.NodeID // the replica for which this node is a fallback; zero if it is a replica itself
	forwardedAt    time.Time // when another node sent it here, in hybrid time; zero if it was not forwarded
	// ClockOffset is how far the hybrid clock is ahead of the wall clock. Write ids carry wall-clock times,
	// so add it before comparing them with hybrid times.
	ClockOffset time.Duration

	// These are properties of the bucket.
	MaxN        int // the largest n in use; it is stored in the key's record
	maxSiblings int // the limit on siblings; 0 if the bucket sets none
	defaultTTL  time.Duration
	policy      bucket.Policy
	factors     bucket.Factors
	isLinked    bool // the bucket is linked to another cluster: see links.go
	hasBucketN  bool // the request has not chosen another n
	isUpgraded  bool // no node runs release 0.8
	// defaultR is the r of an ordinary read. It is set only for the clients' delete: see [preReader.planDeleteRead].
	defaultR quorum.Count

	isAtHome bool       // the request is part of a [Step], so this node has all committed writes of the key
	idAtHome kv.WriteID // the result of [Request.clientID] in that case

	externals map[kv.Key]*message.Op // the operations with large values, by record: see [Request.findExternal]
	lost      *lostAttempt           // the set-if-absent write that lost a race, which VerbAbandon and VerbWithdraw undo
}

// findings is what a write has learned about its key, mostly from other replicas.
type findings struct {
	// PreRead is the result of reading other replicas before the write, or nil.
	PreRead *read.Result
	// readBegan is when that read began, in hybrid time, and hasReadAgain says that it has replaced an outdated one.
	readBegan    time.Time
	hasReadAgain bool
	// allReplicas is the result of a read that serves only to settle pins, or nil.
	allReplicas *read.Result
	// hasReadAll says that PreRead has the replies of all n replicas.
	hasReadAll bool
	// hasSearched says that the write must go ahead with what it has found: see errUnseen.
	hasSearched bool
	// isConfirmed says that an overwrite may replace all versions in PreRead: see [preReader.confirmRead].
	isConfirmed bool
	// confirmsValues says that a mutation has found unsettled values, and then replaces only what it has read.
	confirmsValues bool
	// renewalQuorums are the replies that PreRead needs to confirm the key's expiry. It is nil unless that read has
	// searched for a renewal: see [preReader.searchForRenewal].
	renewalQuorums []quorum.Count
	// KindsBefore lists the kinds of data that a home has found under the key without a pre-read.
	KindsBefore []kv.ItemKind
	// left is what a delete has learned of the key's collections, and hasSoughtItems says that it must not read again for that.
	left           remainder
	hasSoughtItems bool
}

// newRequest returns the request with which this node executes r.
func newRequest(r message.ForwardRequest, pl quorum.Plan, b *bucket.Entry) Request {
	in := Request{
		Put: r.Put, MaxN: max(pl.N, pl.MaxN), fallbackFor: r.FallbackFor, IsFirstAttempt: r.IsFirstAttempt || r.Put.WriteID.IsZero(),
		policy: b.Policy(), maxSiblings: b.MaxSiblings, defaultTTL: b.TTL, factors: b.Factors,
	}
	if r.Clock != 0 {
		in.forwardedAt = r.Clock.Time()
	}
	return in
}

// beginAttempt is [newRequest], and adds what depends on this node's clock and cluster.
func (wr *Writer) beginAttempt(r message.ForwardRequest, pl quorum.Plan, b *bucket.Entry) Request {
	in := newRequest(r, pl, b)
	in.ClockOffset, in.isEarlyRetry = wr.pool.Clock.Ahead(), !in.IsFirstAttempt && wr.isEarly(in.WriteID)
	in.hasBucketN, in.isUpgraded = pl.N == b.NOrDefault(wr.pool.Defaults.N), wr.pool.OldestRelease() >= release.V09
	if in.Sloppy { // see selectWriteFactors
		in.factors |= wr.pool.ResolveN(in.Key.Bucket, b, in.Options).Factors
	}
	if in.Tombstone && in.Overwrite && in.Condition.IfMatchAny && !in.Sloppy && !b.HasHomes {
		if defaults, err := wr.pool.ResolveOptions(in.Key, message.Options{N: in.N}); err == nil { // Admit has reported any error
			in.defaultR = defaults.R
		}
	}
	return in
}

// RecordKeys returns the keys of the records that the write may change or must read. They are, in order: the
// key's main record, the collection items of the operations, and the receipts that deduplicate increments.
func (in *Request) RecordKeys() []kv.Key {
	if in.GroupChanges != nil {
		return in.groupKeys()
	}
	keys := append(make([]kv.Key, 0, 2+len(in.Ops)), in.Key)
	for i := range in.Ops {
		if in.Ops[i].Item.Kind != 0 {
			keys = append(keys, in.Ops[i].Item.Of(in.Key))
		}
	}
	for i := range in.Ops {
		if in.Ops[i].Verb == message.VerbAdd && !in.WriteID.IsZero() {
			keys = append(keys, in.Ops[i].Item.Of(in.Key).Receipt(in.WriteID))
		}
	}
	return keys
}

// Size returns the size of the write's names and values, in bytes.
func (in *Request) Size() int {
	n := len(in.Value)
	for i := range in.Ops {
		n += in.Ops[i].Size()
	}
	return n
}

// OnlyRemoves reports whether the write adds no data.
func (in *Request) OnlyRemoves() bool {
	if len(in.Ops) == 0 {
		return in.Tombstone
	}
	return !slices.ContainsFunc(in.Ops, func(o message.Op) bool { return o.Verb == message.VerbSet || o.Verb == message.VerbAdd })
}

// ItemsToRead returns the query for the collection items that a mutation must read from other replicas before
// it is applied.
func (in *Request) ItemsToRead() *message.ItemQuery {
	keys := in.RecordKeys()[1:]
	u := &message.ItemQuery{Items: make([]message.Item, len(keys))}
	for i, k := range keys {
		u.Items[i] = message.Item{Kind: k.Kind, Name: k.Item}
	}
	return u
}

// Admit validates a write, and fills in the defaults of its bucket and of the cluster.
func (wr *Writer) Admit(p message.Put) (message.Put, bucket.Entry, error) {
	b, err := wr.pool.BucketOf(p.Key)
	if err != nil {
		return p, b, err
	}
	if err := wr.checkRequestedN(&p, &b); err != nil {
		return p, b, err
	}
	if p.Options, err = wr.pool.ResolveOptions(p.Key, p.Options); err != nil {
		return p, b, err
	}
	if b.IsReserved(p.Key.Bucket) && (p.AllowsMinority() || p.W.ByZone() || (p.N != wr.pool.Defaults.N && !p.AnyN)) {
		return p, b, message.BadRequest("bucket %s is reserved for a Redis database, so a write needs a majority of the default n replicas: "+
			"use w=quorum without n or sloppy, or first create the bucket with starling bucket set", p.Key.Bucket)
	}
	p.Factors = selectWriteFactors(&p, &b)
	if err := cmp.Or(p.Validate(), p.CheckExclusive(), p.CheckSession(), wr.pool.AdoptSession(p.Session)); err != nil {
		return p, b, err
	}
	p, err = p.ApplyBucket(&b)
	p.IsCopy = p.IsCopy && wr.pool.OldestRelease() >= release.V09
	p.R = quorum.Quorum // Writes do not use r, but it is forwarded with them. Set a value that older releases can decode too.
	return p, b, err
}

// selectWriteFactors returns the factors whose quorums must store a write to the bucket b. A sloppy write must succeed with any w nodes,
// and no read is guaranteed to see it. So only its read of the old versions includes the quorums that other requests' n has added.
func selectWriteFactors(p *message.Put, b *bucket.Entry) bucket.Factors {
	switch {
	case !p.Sloppy:
		return p.Factors
	case b.IsMigrating():
		return p.Factors & b.Factors
	}
	return 0
}

// checkRequestedN returns an error if a write asks for a replication factor that its bucket b does not allow.
func (wr *Writer) checkRequestedN(p *message.Put, b *bucket.Entry) error {
	n := b.NOrDefault(wr.pool.Defaults.N)
	if p.N != 0 && p.N != n {
		if err := b.LinkMode().CheckFeatures(p.Key.Bucket, bucket.OwnN); err != nil {
			return err
		}
	}
	if b.ReplicasOnly && p.N > n && !b.Factors.Has(p.N) {
		return message.BadRequest("n=%d is not allowed: bucket %s has replicas_only=true and n=%d: omit n, or raise the bucket's n",
			p.N, p.Key.Bucket, n)
	}
	return nil
}
