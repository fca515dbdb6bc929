package write

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Writer writes keys and their items to a quorum of replicas. It is safe for concurrent use.
type Writer struct{ *read.Reader }

// Request is a write on its way to be given a dot.
type Request struct {
	message.Put
	Width      int
	standInFor kv.NodeID // the owner whose place this node takes; zero: it owns
	// Known is what other owners hold, where a condition or a search asked them.
	Known *read.Result
	// HeardAll says that all n owners are in known.
	HeardAll bool
	// Fresh says that no earlier attempt can have run.
	Fresh bool
	// Searched says that other owners were asked for what the token has seen.
	Searched bool
	// ClockOffset is how far the stamps of records are ahead of the time of day, by which write
	// ids are issued.
	ClockOffset time.Duration

	externals map[uint64][]byte // the large values of Ops, by checksum: see [Request.findExternal]
	lost      *lostAttempt      // what VerbAbandon and VerbWithdraw act on

	// Of a request at the home of its key:
	Home            Home          // nil: there is none
	ReplyID         kv.WriteID    // the id of an edit or program, under which its answer is kept
	Replies         []kv.Answer   // that are kept besides: of programs, or a refusal
	KindsBefore     []kv.ItemKind // that stood under the key before
	IsCopy          bool          // the write is not a step: it copies records under their versions
	queued          bool          // the write must go through the group's log, although it changes only the log record
	ReceiptsChecked bool          // see [decision.checkReceipts]
	LogRound        Round         // the write is this round of a group's log
	GroupChanges    []Change      // of keys of a group, for which Key stands
	Since           kv.WriteID    // see [message.Trip]
	BatchSince      []kv.WriteID  // the same of several senders

	// Of the bucket:
	policy   bucket.Policy
	siblings int // at most; 0: the bucket sets no limit
	widths   bucket.Widths
}

// NewRequest is the write as this node is to give it its dot.
func NewRequest(r message.ForwardRequest, pl quorum.Plan, b *bucket.Entry) Request {
	return Request{
		Put: r.Put, Width: max(pl.N, pl.MaxN), standInFor: r.StandInFor, Fresh: r.Fresh || r.Put.WriteID.IsZero(),
		policy: b.Policy(), siblings: b.MaxSiblings, widths: b.Widths,
	}
}

// A program may change several keys if these are one group: see [kv.Key.Group]. It runs at the
// group's home on the key that stands for the group, while nobody changes any key of it. All that
// it changes is one step of the group's log.

// Change is what a program has made of one key.
type Change struct {
	Key  kv.Key
	Ops  []message.Op
	Ends int64 // when the key ended as the program has seen it
}

// RecordKeys names the records that the write may change, or must see: the key's own,
// then the items in the order of their operations, then the receipts of increments, then the
// items that a program has only read.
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
	for _, i := range in.Seen.ItemsRead() {
		keys = append(keys, i.Of(in.Key))
	}
	return keys
}

// groupKeys names the records of a write that concerns several keys: that of the key which stands for
// them, then for each change the key's own record and those of its items.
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

// Size is how much the operations bring along.
func (in *Request) Size() int {
	n := len(in.Value)
	for i := range in.Ops {
		n += in.Ops[i].Size()
	}
	return n
}

// OnlyRemoves reports whether the write only takes something away.
func (in *Request) OnlyRemoves() bool {
	if len(in.Ops) == 0 {
		return in.Tombstone
	}
	return !slices.ContainsFunc(in.Ops, func(o message.Op) bool { return o.Verb == message.VerbSet || o.Verb == message.VerbAdd })
}

// ItemsToRead is what an edit must see before it is decided.
func (in *Request) ItemsToRead() *message.Under {
	keys := in.RecordKeys()[1:]
	u := &message.Under{Items: make([]message.Item, len(keys))}
	for i, k := range keys {
		u.Items[i] = message.Item{Kind: k.Kind, Name: k.Item}
	}
	return u
}

// findExternal returns the bytes of an external value that the write brings.
func (in *Request) findExternal(v kv.Version) ([]byte, bool) {
	if in.externals == nil { // one pass, since a step may bring thousands of values
		in.externals = make(map[uint64][]byte)
		for i := range in.Ops {
			if value := in.Ops[i].Value; len(value) > kv.InlineLimit {
				in.externals[kv.Checksum(value)] = value
			}
			if len(in.Ops[i].NameTail) > kv.InlineLimit {
				tail := []byte(in.Ops[i].NameTail)
				in.externals[kv.Checksum(tail)] = tail
			}
		}
	}
	if value := in.externals[v.Value.Checksum]; uint64(len(value)) == v.Value.Length {
		return value, true
	}
	return nil, false
}

// This file has what a home makes of the writes that come to it.

// readOptions are the options of reads on which the write rests.
func (in *Request) readOptions() message.Options {
	o := in.Options
	o.LocalOnly = in.Home != nil
	return o
}

// kindsForReply are the kinds that stood under the key, as far as somebody asked.
func (in *Request) kindsForReply() []kv.ItemKind {
	if in.Known == nil {
		return in.KindsBefore
	}
	return in.Known.Kinds
}

// Admit checks a write, and completes it by what its bucket and the cluster say.
func (c *Writer) Admit(p message.Put) (message.Put, bucket.Entry, error) {
	b, err := c.BucketOf(p.Key)
	if err != nil {
		return p, b, err
	}
	if p.N != 0 { // it counts among the first n alone
		b.Widths = 0
	}
	if p.Options, err = c.ResolveOptions(p.Key, p.Options); err != nil {
		return p, b, err
	}
	if err := cmp.Or(p.Validate(), p.CheckExclusive()); err != nil {
		return p, b, err
	}
	p, err = p.ApplyBucket(&b)
	p.R = quorum.Quorum // it says nothing of a write, and not every node may know the default
	return p, b, err
}
