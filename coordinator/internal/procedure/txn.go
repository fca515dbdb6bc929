package procedure

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// Txn is the transaction in which a batch of procedures (scripts or commands) runs. It gives them exclusive
// access to a key, at the key's home.
type Txn struct {
	message.Options
	Key kv.Key
	// Acked is how many replicas had stored the changes when [Txn.Mutate] returned.
	Acked int
	// Replies holds the reply of each script or command in the batch. Set it before [Txn.Mutate], which
	// stores the replies so that a retry gets the same reply. An element may be nil only if its script
	// changed nothing and is not a retry (see [Txn.IsRetry]).
	Replies [][]byte
	// Effects holds each script's side effect outside the store, in the order of Replies, or nil for a script
	// without one.
	Effects []Effect
	// Drains lets the changes be stored without space: see [message.Put]. Set it before [Txn.Mutate].
	Drains bool

	Clock  *kv.Clock     // the node's hybrid clock
	Random func() uint64 // the node's source of randomness

	backend Backend
	reader  Reader
	pool    *fanout.Pool

	itemsRead int
}

// NewTxn returns a transaction on key. It returns a value, so that a backend and its transaction can share one allocation.
func NewTxn(key kv.Key, o message.Options, backend Backend, reader Reader, pool *fanout.Pool) Txn {
	return Txn{Options: o, Key: key, Clock: pool.Clock, Random: pool.Random, backend: backend, reader: reader, pool: pool}
}

// Effect starts a script's side effect outside the store, such as publishing messages. The key's leader calls
// it after the script's outcome is final and before the key's next script runs, so it must not block. Slow
// work belongs in the returned function, finish. The leader calls finish once, after it unlocks the key and
// before it replies to the client.
type Effect func() (finish func(context.Context))

// KeyState is the state of a key when a procedure (a script or command) begins.
type KeyState struct {
	Own   kv.Record
	Kinds []kv.ItemKind // kinds of collections in which the key has items
	TTL   time.Duration // the bucket's default TTL; 0 if it has none
	// MarksTTL says that the TTL of a new value ends only that value. It is false while a node runs release 0.8.
	MarksTTL bool
	// Now is the time at which a procedure at the key's home takes effect.
	Now kv.HLC
	// MayCut says that all data of the key is older than Now, so that [message.VerbCut] removes it.
	MayCut bool
	// Siblings is the number of the key's visible values if its bucket keeps concurrent ones, and otherwise 0.
	Siblings int
	// MaxChanges is about how many small records the node has memory to change in one commit, or 0 if it has no limit.
	MaxChanges int
	// LoadValue is set if Own lacks the bytes of a large value, and reads them. Commands such as EXPIRE never need them.
	LoadValue func(context.Context) ([]byte, error)
}

// IsRetry reports whether the i-th script of the batch is a retry, whose earlier attempt may still arrive.
// The script's reply must then be stored even if it changes nothing. Otherwise the delayed attempt would run
// the script a second time, on different data.
func (t *Txn) IsRetry(i int) bool { return t.backend.IsRetry(i) }

// MarkLarge gives each further call on the transaction its own timeout, and keeps other nodes from replacing the busy home.
func (t *Txn) MarkLarge() { t.backend.MarkLarge() }

// countRead marks the transaction as large once it has read two full pages of items, in whichever way.
func (t *Txn) countRead(items int) {
	if t.itemsRead += items; t.itemsRead >= 2*message.MaxRange {
		t.MarkLarge()
	}
}

// ReserveMemory accounts for n more bytes that the procedures hold until they commit. n may be negative. If the node has too little
// memory, the error has [kv.CodeTooLarge]. If other procedures hold it, the error is [message.ErrChanged].
func (t *Txn) ReserveMemory(n int) error { return t.backend.ReserveMemory(n) }

// UsesMuchMemory reports whether a further procedure of the batch could be refused because of the memory that the earlier ones hold.
func (t *Txn) UsesMuchMemory() bool { return t.backend.UsesMuchMemory() }

// CheckQuota returns an error if the key's bucket has reached the given multiple of its quota.
func (t *Txn) CheckQuota(multiple uint64) error {
	return t.pool.Space.CheckQuota(t.Key.Bucket, multiple)
}

// At returns a transaction for another key in the same group as t.Key, so that both keys change atomically.
// Its reads may use a local copy that is not yet known to be current. Such a copy is checked against a quorum
// before anything is stored or returned.
func (t *Txn) At(key kv.Key) (*Txn, error) {
	if key == t.Key {
		return t, nil
	}
	return t.backend.At(key)
}

// Open reads the key and returns its state. The records that a [Txn] returns include their large values, except as
// [KeyState.LoadValue] says.
func (t *Txn) Open(ctx context.Context) (o KeyState, err error) {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	b, err := t.pool.BucketOf(t.Key)
	if err != nil {
		return o, err
	}
	o, counts, err := t.backend.ReadState(ctx, b.Policy())
	if err != nil {
		return o, err
	}
	o.TTL, o.MarksTTL = b.TTL, t.pool.OldestRelease() >= release.V09
	o.Kinds, err = t.reader.ListKinds(ctx, read.Query{Options: t.Options, Key: t.Key}, counts)
	return o, err
}

// Query is [read.Reader.Query] for the transaction's key.
func (t *Txn) Query(ctx context.Context, q read.Query) (read.QueryResult, error) {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	q.Options, q.Key = t.Options, t.Key
	got, err := t.reader.Query(ctx, q)
	t.countRead(len(got.Items))
	for i := range got.Pages {
		t.countRead(len(got.Pages[i].Items))
	}
	return got, err
}

// Get returns all siblings of the key, with their ETag and context.
func (t *Txn) Get(ctx context.Context, g read.Get) (read.GetResult, error) {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	g.Options, g.Key = t.Options, t.Key
	return t.reader.GetLocally(ctx, g)
}

// Items returns the records of the given collection items, such as hash fields, of the transaction's key.
func (t *Txn) Items(ctx context.Context, items []message.Item) ([]kv.Record, error) {
	if records, ok := t.backend.ReadLocalItems(items); ok {
		t.countRead(len(records))
		return records, nil
	}
	got, err := t.Query(ctx, read.Query{Items: items, WithRecords: true})
	return recordsOf(got.Items), err
}

func recordsOf(all []read.Entry) []kv.Record {
	records := make([]kv.Record, len(all))
	for i := range all {
		records[i] = *all[i].Record
	}
	return records
}

// Range returns the first page of a range of items.
func (t *Txn) Range(ctx context.Context, r message.Range) (p message.Page, err error) {
	got, err := t.Query(ctx, read.Query{Ranges: []message.Range{r}, WithRecords: true})
	if err != nil {
		return p, err
	}
	page := got.Pages[0]
	for i := range page.Items {
		p.Names = append(p.Names, page.Items[i].Name)
	}
	p.Records, p.More = recordsOf(page.Items), page.Next != ""
	return p, nil
}

// ByScore is [read.Reader.ByScore] for the key.
func (t *Txn) ByScore(ctx context.Context, q kv.Scores) (found []read.ScoredMember, more bool, err error) {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	found, more, err = t.reader.ByScore(ctx, read.ScoreQuery{Options: t.Options, Scores: q, Key: t.Key})
	t.countRead(len(found))
	return found, more, err
}

// CountScores is [read.Reader.CountScores] for the key.
func (t *Txn) CountScores(ctx context.Context, q kv.Scores) (uint64, error) {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	return t.reader.CountScores(ctx, read.ScoreQuery{Options: t.Options, Scores: q, Key: t.Key})
}

// Count is [read.Reader.Count] for the key.
func (t *Txn) Count(ctx context.Context, kind kv.ItemKind) (uint64, error) {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	return t.reader.Count(ctx, t.Options, t.Key, kind)
}

// List returns a page of the keys of a bucket in which all keys have the same home (leader replica) and can
// change together. The transaction runs at that home, so no key changes meanwhile. Only the fields
// Prefix, After and Limit of l are used.
func (t *Txn) List(ctx context.Context, l list.List) (list.Result, error) {
	return t.backend.List(ctx, l)
}

// ReadJournal returns the keys of the group t.Key that were written since the journal began. ok is false if the home cannot
// know them all. The journal will not list the writes of this transaction.
func (t *Txn) ReadJournal(id uint32) (names []string, ok bool) { return t.backend.ReadJournal(id) }

// Mutate changes the key atomically. If the key has expired since the script read it, the script runs again.
// Mutate may be called only once.
func (t *Txn) Mutate(ctx context.Context, ops []message.Op, readSet message.ReadSet) error {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	return t.backend.Mutate(ctx, ops, readSet)
}

// MutateAll changes several keys atomically. They must belong to the same key group: see [kv.Key.Group]. It
// may be called only once.
func (t *Txn) MutateAll(ctx context.Context, changes []write.Change) error {
	ctx, cancel := t.backend.RenewDeadline(ctx)
	defer cancel()
	return t.backend.MutateAll(ctx, changes)
}
