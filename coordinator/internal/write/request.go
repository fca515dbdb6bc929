package write

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Writer writes keys and their items to a quorum of replicas. It is safe for concurrent use.
type Writer struct{ *read.Reader }

// Request is a write as the coordinating node executes it.
type Request struct {
	message.Put
	MaxN        int       // the largest n in use for the bucket; it is stored in the key's record
	fallbackFor kv.NodeID // the replica for which this node is a fallback; zero if it is a replica itself
	// PreRead is the result of reading other replicas before the write, or nil.
	PreRead *read.Result
	// ReadAll says that all n replicas were read before the write, into PreRead.
	ReadAll bool
	// Fresh says that no earlier attempt with this write id can have run.
	Fresh bool
	// Searched says that this node has already asked other replicas for writes that the client has seen but
	// the local record lacks. See errUnseen.
	Searched bool
	// ClockOffset is how far the hybrid clock is ahead of the wall clock. Write ids carry wall-clock times,
	// so add it before comparing them with hybrid times.
	ClockOffset time.Duration

	preReadAt time.Time // when the read for PreRead began, in hybrid time
	// renewalQuorums are the replies that PreRead needs to confirm the key's expiry. It is nil unless that read has
	// searched for a renewal: see [Writer.searchForRenewal].
	renewalQuorums []quorum.Count

	externals map[kv.Key]*message.Op // the operations with large values, by record: see [Request.findExternal]
	lost      *lostAttempt           // the set-if-absent write that lost a race, which VerbAbandon and VerbWithdraw undo

	// Home is set when this node runs the write as the key's leader, in a linearizable bucket. Otherwise it
	// is nil, and the other fields of this block are unused.
	Home            Home
	ReplyID         kv.WriteID    // id under which the reply is stored for retries
	RetryID         kv.WriteID    // the highest id among the step's requests that are retries, or zero
	Replies         []kv.Answer   // if set, the replies to store for retries: script results, or one from [EncodeRefusal]
	KindsBefore     []kv.ItemKind // the kinds of data that the key held before the write
	Emptiness       Emptiness     // whether the write removes the last items of a key that has an expiry
	IsCopy          bool          // the write copies existing records, and keeps their versions
	viaLog          bool          // replicate through the key's log even if only one record changes, to stay behind earlier writes
	ReceiptsChecked bool          // the replicas were searched for an earlier attempt at this increment, and none was found
	LogRound        Round         // set if this is not a client's write, but a batch that the leader replicates
	// GroupChanges holds changes to several keys that must be stored atomically. Such keys form a group, and
	// Key then names the record that stands for the whole group.
	GroupChanges []Change
	Since        kv.WriteID   // the requesting node has finished all requests with lower IDs, and will not retry them
	BatchSince   []kv.WriteID // for each script in a batch, the ID below which its sender has finished all requests

	// policy, maxSiblings and factors are properties of the bucket.
	policy      bucket.Policy
	maxSiblings int // the limit on siblings; 0 if the bucket sets none
	factors     bucket.Factors
}

// NewRequest returns the request with which this node coordinates a write.
func NewRequest(r message.ForwardRequest, pl quorum.Plan, b *bucket.Entry) Request {
	return Request{
		Put: r.Put, MaxN: max(pl.N, pl.MaxN), fallbackFor: r.FallbackFor, Fresh: r.Fresh || r.Put.WriteID.IsZero(),
		policy: b.Policy(), maxSiblings: b.MaxSiblings, factors: b.Factors,
	}
}

// Change is the part of a multi-key script's write that concerns one key. A script may change several keys
// atomically if they form a group: see [kv.Key.Group].
type Change struct {
	Key    kv.Key
	Ops    []message.Op
	Expiry int64 // the key's expiry time as the script read it
}

// RecordKeys returns the keys of the records that the write may change or must read. They are, in order: the
// key's main record, the collection items of the operations, the receipts that deduplicate increments, and
// the items that a script has only read.
func (in *Request) RecordKeys() []kv.Key {
	if in.LogRound != nil {
		return in.LogRound.RecordKeys()
	}
	if in.GroupChanges != nil {
		return in.groupKeys()
	}
	keys := append(make([]kv.Key, 0, 1+2*len(in.Ops)), in.Key)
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
	for _, i := range in.ReadSet.ItemsRead() {
		keys = append(keys, i.Of(in.Key))
	}
	return keys
}

// groupKeys returns the keys of the records that an atomic write of several keys uses. The first is in.Key,
// which stands for the whole group of keys. Each changed key follows, and after each key its changed
// collection items.
func (in *Request) groupKeys() []kv.Key {
	keys := []kv.Key{in.Key}
	add := func(key kv.Key) {
		if key != in.Key {
			keys = append(keys, key)
		}
	}
	for _, p := range in.GroupChanges {
		add(p.Key)
		for i := range p.Ops {
			if p.Ops[i].Item.Kind != 0 {
				add(p.Ops[i].Item.Of(p.Key))
			}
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

// findExternal returns the bytes of v, a large value in the given record, if one of the write's operations carries
// them. The checksum alone would not do, because a client can choose two values that have the same.
func (in *Request) findExternal(record kv.Key, v kv.Version) ([]byte, bool) {
	if in.externals == nil { // index all values once, since a write may bring thousands
		in.externals = make(map[kv.Key]*message.Op)
		changes := in.GroupChanges
		if changes == nil {
			changes = []Change{{Key: in.Key, Ops: in.Ops}}
		}
		for _, change := range changes {
			for i := range change.Ops {
				if op := &change.Ops[i]; max(len(op.Value), len(op.NameTail)) > kv.InlineLimit {
					in.externals[op.Item.Of(change.Key)] = op
				}
			}
		}
	}
	op := in.externals[record]
	if op == nil {
		return nil, false
	}
	value := op.Value
	if kv.IsNameTail(v) {
		value = []byte(op.NameTail)
	}
	return value, uint64(len(value)) == v.Value.Length && kv.Checksum(value) == v.Value.Checksum
}

// readOptions returns the options for reads that the write depends on.
func (in *Request) readOptions() message.Options {
	o := in.Options
	o.LocalOnly = in.Home != nil
	return o
}

// kindsForReply returns the kinds of data (value, set, hash, and so on) that the key held before the write,
// if checking a precondition has determined them.
func (in *Request) kindsForReply() []kv.ItemKind {
	if in.PreRead == nil {
		return in.KindsBefore
	}
	return in.PreRead.Kinds
}

// Admit validates a write, and fills in the defaults of its bucket and of the cluster.
func (wr *Writer) Admit(p message.Put) (message.Put, bucket.Entry, error) {
	b, err := wr.BucketOf(p.Key)
	if err != nil {
		return p, b, err
	}
	b.Factors = wr.FactorsFor(&b, p.N)
	if p.Options, err = wr.ResolveOptions(p.Key, p.Options); err != nil {
		return p, b, err
	}
	if err := cmp.Or(p.Validate(), p.CheckExclusive()); err != nil {
		return p, b, err
	}
	p, err = p.ApplyBucket(&b)
	p.R = quorum.Quorum // Writes do not use r, but it is forwarded with them. Set a value that older releases can decode too.
	return p, b, err
}
