package home

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator/internal/lease"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Txn is the transaction in which a batch of procedures (scripts or commands) runs. It gives them exclusive
// access to a key: in a linearizable bucket by running at the key's leader, and otherwise by a lease.
type Txn struct {
	*Sequencer
	message.Options
	Key kv.Key
	// Acked is how many replicas had stored the changes when [Txn.Mutate] returned.
	Acked int
	// Replies holds the reply of each script or command in the batch. Set it before [Txn.Mutate], which
	// stores the replies so that a retry gets the same reply. An element may be nil only if its script
	// changed nothing and is not a retry (see [Txn.IsRetry]).
	Replies [][]byte
	// Effects holds each script's side effect outside the store, in the order of Replies, or nil for a script
	// without one. Effects are carried out only if [Txn.AtHome] is true.
	Effects []Effect

	home       *homeRequest // set if this node runs the script as the key's leader; nil in a leaderless bucket
	bucket     bucket.Entry
	procedures []*queuedProcedure
	unverified []unverifiedKey // keys that were read from a possibly stale local copy: see [Txn.verifyKeys]

	lease     *lease.Lease
	id        kv.WriteID        // identifies the request, so that retries are recognized; zero if it is never resent
	writeID   kv.WriteID        // id of the script's write; differs from id only after that write lost a race and was undone
	origin    kv.NodeID         // see [message.RunRequest.Origin]
	firstRead *read.QueryResult // the key as it was read just before the script started; saves Open a second read
	inDoubt   bool              // another replica may have run the request, or may yet do so

	writes     bool              // the transaction has begun to write
	openedSums []message.ItemSum // a checksum of each of the key's collections when the script began
	usedItems  []message.Item    // collection items that the script has used; prefetched if it must run again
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
	// Items holds prefetched collection items. When a conflict reruns a script, these are the items it used
	// before.
	Items  map[message.Item]kv.Record
	TTL    time.Duration // the bucket's default TTL; 0 if it has none
	AtHome bool          // the script runs at the key's home (leader replica), so no other request writes the key
	// Now is the time at which a procedure at the key's home takes effect. It is 0 under a lease.
	Now kv.HLC
	// MayCut says that all data of the key is older than Now, so that [message.VerbCut] removes it.
	MayCut bool
	// Siblings is the number of the key's visible values if its bucket keeps concurrent ones, and otherwise 0.
	Siblings int
}

func recordsOf(all []read.Entry) []kv.Record {
	records := make([]kv.Record, len(all))
	for i := range all {
		records[i] = *all[i].Record
	}
	return records
}

// At returns a transaction for another key in the same group as t.Key, so that both keys change atomically.
// Its reads may use a local copy that is not yet known to be current. Such a copy is checked against a quorum
// before anything is stored or returned.
func (t *Txn) At(key kv.Key) (*Txn, error) {
	if key == t.Key {
		return t, nil
	}
	if t.home == nil {
		return nil, message.BadRequest(
			"several keys can change atomically only in a bucket with homes: run starling bucket set %s --home", key.Bucket)
	}
	hr := *t.home
	hr.key, hr.caughtUp, hr.parent = key, hr.isCaughtUp(key), t.home
	own, _, err := hr.Local.Read(kv.Slot{Partition: uint16(hr.pl.Partition), Key: key})
	if err != nil {
		return nil, err
	}
	if hr.CheckCaughtUp(own) != nil {
		held, err := hr.readOwnSums(hr.Lifetime)
		if err != nil {
			return nil, err
		}
		t.unverified = append(t.unverified, unverifiedKey{&hr, held})
	}
	one := *t
	one.Key, one.home = key, &hr
	return &one, nil
}

// verifyKeys checks the keys in t.unverified against a quorum, concurrently. If the script has read a stale
// copy of one, verifyKeys returns an error so that the script runs again.
func (t *Txn) verifyKeys(ctx context.Context) error {
	var all sync.WaitGroup
	more, errs := make([]bool, len(t.unverified)), make([]error, len(t.unverified))
	for i, k := range t.unverified {
		t.SpawnOrRun(&all, func() { more[i], errs[i] = k.isStale(ctx) })
	}
	all.Wait()
	t.unverified = nil
	if i := slices.IndexFunc(errs, func(err error) bool { return err != nil }); i >= 0 {
		return errs[i]
	}
	if slices.Contains(more, true) {
		return errDeposed
	}
	return nil
}

// MutateAll changes several keys atomically. They must belong to the same key group: see [kv.Key.Group]. It
// may be called only once.
func (t *Txn) MutateAll(ctx context.Context, changes []write.Change) error {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	t.writes = true
	var all []message.Op
	for _, ch := range changes {
		if err := t.validateOps(ch.Key, ch.Ops); err != nil {
			return err
		}
		all = append(all, ch.Ops...)
	}
	if err := t.checkStorable(all); err != nil {
		return err
	}
	if err := t.verifyKeys(ctx); err != nil {
		return err
	}
	return t.storeAtHome(ctx, message.Put{Ops: all}, changes)
}

// List returns a page of the keys of a bucket in which all keys have the same home (leader replica) and can
// change together. The transaction must run at that home, so no key changes meanwhile. Only the fields
// Prefix, After and Limit of l are used.
//
// The home's store has every change that the home made, but may lack keys that earlier homes wrote. So the
// home compares its own list of keys with a quorum's. If they differ on a key, it copies that key from the
// quorum before it lists it.
func (t *Txn) List(ctx context.Context, l list.List) (page list.Result, err error) {
	if t.home == nil || !kv.IsOneGroup(t.Key.Bucket) {
		return page, message.BadRequest("a script can list keys only in a bucket that is one group and has homes")
	}
	if l.After != "" {
		t.home.markLarge()
	}
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	pl := t.home.pl
	lists, err := t.home.fetchNames(ctx, message.ListRequest{
		Bucket: t.Key.Bucket, Prefix: l.Prefix, After: l.After, N: max(pl.N, pl.MaxN), Limit: cmp.Or(l.Limit, message.MaxList),
		At: t.Options.At, LastWriteWins: t.bucket.Policy() == bucket.LWW,
	})
	if err != nil {
		return page, err
	}
	names, more := list.Merge(lists, func(kv.NodeID, string) bool { return true })
	for _, m := range names {
		if !m.Agreed {
			if m.Presence, err = t.readPresence(ctx, kv.Key{Bucket: t.Key.Bucket, Name: m.Name}); err != nil {
				return list.Result{}, err
			}
		}
		if !m.IsAbsent() {
			page.Keys = append(page.Keys, list.ListedKey{Presence: m.Presence, Name: m.Name})
		}
	}
	if more {
		page.Next = names[len(names)-1].Name
	}
	return page, nil
}

// readPresence brings this node's copy of a key up to date, and returns which kinds of data (value, set,
// hash, and so on) the key holds.
func (t *Txn) readPresence(ctx context.Context, key kv.Key) (message.Presence, error) {
	if err := t.home.catchUpWith(ctx, key); err != nil {
		return message.Presence{}, err
	}
	kinds, err := t.KindsOf(ctx, t.Options, key)
	return message.PresenceOf(kinds), err
}

// checkStorable refuses operations on lists and streams in a bucket that is not linearizable.
func (t *Txn) checkStorable(ops []message.Op) error {
	if t.home == nil && slices.ContainsFunc(ops, func(op message.Op) bool { return kv.IsChunked(op.Item.Kind) }) {
		return message.BadRequest("lists and streams need a bucket with homes: run starling bucket set %s --home", t.Key.Bucket)
	}
	return nil
}

// startEffects starts the side effects of the batch's scripts, such as publishing messages, in the order in
// which the scripts ran.
func (t *Txn) startEffects() {
	for i, effect := range t.Effects {
		if effect != nil {
			t.procedures[i].finish = effect()
		}
	}
}

// IsRetry reports whether the i-th script of the batch is a retry, whose earlier attempt may still arrive.
// The script's reply must then be stored even if it changes nothing. Otherwise the delayed attempt would run
// the script a second time, on different data.
func (t *Txn) IsRetry(i int) bool { return t.home != nil && t.procedures[i].isRetry }

// confirmUnchanged finishes a batch of scripts that left the data unchanged. Usually it only checks that this
// node is still the leader. But it stores a script's reply if the script must not run again:
//   - The script is a retry, and its earlier attempt may still arrive.
//   - The script made a change that a later one undid, such as a push before a pop. A client has seen that
//     change.
func (t *Txn) confirmUnchanged(ctx context.Context, replies [][]byte) error {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	if err := t.verifyKeys(ctx); err != nil {
		return err
	}
	kept := make([][]byte, len(replies))
	copy(kept, t.Replies)
	for i, a := range replies {
		if t.IsRetry(i) && kept[i] == nil {
			kept[i] = a
		}
	}
	if t.Replies = kept; !slices.ContainsFunc(kept, func(a []byte) bool { return a != nil }) {
		return t.home.confirmEpoch(ctx)
	}
	return t.storeAtHome(ctx, message.Put{Ops: []message.Op{{Verb: message.VerbResend}}}, nil)
}

// mutateAtHome validates ops and stores them in t.Key. It is the part of [Txn.Mutate] that runs when this
// node is the key's home (leader).
func (t *Txn) mutateAtHome(ctx context.Context, ops []message.Op, expiry int64) error {
	if err := t.validateOps(t.Key, ops); err != nil {
		return err
	}
	if err := t.verifyKeys(ctx); err != nil { // a transaction may have watched other keys of the group
		return err
	}
	return t.storeAtHome(ctx, message.Put{Ops: ops, ReadSet: &message.ReadSet{Expiry: expiry}}, nil)
}

// validateOps checks the operations of a procedure at the key's home, which alone may begin with [message.VerbCut].
func (t *Txn) validateOps(key kv.Key, ops []message.Op) error {
	if beginsWithCut(ops) {
		ops = ops[1:]
	}
	return write.Mutation{Options: t.Options, Key: key, Ops: ops}.ValidateOps()
}

// storeAtHome atomically stores changes to one or more keys. It stores t.Replies with them, so that a retried
// script gets its earlier reply and does not run again.
func (t *Txn) storeAtHome(ctx context.Context, p message.Put, changes []write.Change) error {
	p.Options, p.Key = t.Options, t.Key
	p, err := p.ApplyBucket(&t.bucket)
	if err != nil {
		return err
	}
	in := requestAtHome(message.ForwardRequest{Put: p, Fresh: true, Retry: &message.RetryInfo{}}, t.home, &t.bucket)
	in.AtHome.GroupChanges = changes
	if in.AtHome.Replies, err = t.prepareReplies(ctx); err != nil {
		return err
	}
	for _, q := range t.procedures {
		in.AtHome.BatchSince = append(in.AtHome.BatchSince, q.since)
		if q.isRetry && q.ID.Compare(in.AtHome.RetryID) > 0 {
			in.AtHome.RetryID = q.ID
		}
	}
	done, err := t.home.applyWrite(ctx, in)
	t.Acked = len(done.Acked)
	if err == nil {
		t.startSweeps(p.Ops, changes)
	}
	if errors.Is(err, message.ErrChanged) { // the key is locked, so this can only mean that it expired while the script ran
		return errDeposed // this error makes runAsHome run the batch's scripts again
	}
	return err
}

// AtHome reports whether the transaction runs at its key's home (the leader replica in a linearizable
// bucket). Otherwise it holds a lease on the key.
func (t *Txn) AtHome() bool { return t.home != nil }

// classifyError records in err whether the script's changes may have been applied. If the script has not
// begun to write, nothing was applied.
func (t *Txn) classifyError(err error) error {
	if err == nil || t.writes {
		return err
	}
	if _, isKV := errors.AsType[*kv.Error](err); isKV {
		return message.WithOutcome(err, kv.NotApplied)
	}
	e := &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: "the script or command failed, nothing was written: " + err.Error()}
	if errors.Is(err, context.DeadlineExceeded) {
		e.Code, e.Message = kv.CodeTimeout, "the script or command timed out, nothing was written"
	}
	return e
}

// runOnce runs the script or command, or returns its stored reply if it has already run.
func (t *Txn) runOnce(ctx context.Context, body []byte) (reply []byte, err error) {
	if !t.id.IsZero() {
		got, err := t.readKey(ctx)
		if err != nil {
			return nil, err
		}
		if kept := got.Items[len(got.Items)-1]; kept.Exists {
			return t.repeatFromReceipt(ctx, kept)
		}
		if t.inDoubt {
			t.writes = true // the error must not be reported as "not applied"
			return nil, errNoReceipt
		}
		t.firstRead = &got
	}
	replies, err := t.runner.Run(ctx, t, [][]byte{body})
	if err != nil {
		return nil, err
	}
	return replies[0], nil
}

// newAttempt returns a fresh transaction for a script or command that must run again.
func (t *Txn) newAttempt() *Txn {
	return &Txn{
		Sequencer: t.Sequencer, Options: t.Options, Key: t.Key, lease: t.lease,
		id: t.id, writeID: t.writeID, origin: t.origin, inDoubt: t.inDoubt, usedItems: t.usedItems,
	}
}

// readKey makes the first read for a script. It fetches the key's record, the collection items that the
// script used in its previous run, and any reply that an earlier attempt has stored.
func (t *Txn) readKey(ctx context.Context) (read.QueryResult, error) {
	q := read.Query{Options: t.Options, Key: t.Key, Items: t.usedItems, Counts: message.ItemKinds, WithRecords: true}
	if !t.id.IsZero() && t.home == nil {
		q.Items = append(slices.Clip(t.usedItems), lease.ReceiptOf(t.Key, t.id))
	}
	return t.Sequencer.Query(ctx, q)
}

// Open reads the key and returns its state. Large values are loaded too, so the caller need not fetch them.
// The same holds for all records that a [Txn] returns.
func (t *Txn) Open(ctx context.Context) (o KeyState, err error) {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	b, err := t.BucketOf(t.Key)
	if err != nil {
		return o, err
	}
	got := t.firstRead
	if t.firstRead = nil; got == nil {
		l, err := t.readKey(ctx)
		if err != nil {
			return o, err
		}
		got = &l
	}
	t.openedSums = got.Sums
	o = KeyState{Own: *got.Own.Record, TTL: b.TTL, AtHome: t.home != nil, Items: make(map[message.Item]kv.Record, len(t.usedItems))}
	if t.home != nil {
		o.Now, o.MayCut = t.Options.At, got.Latest < t.Options.At
		// An earlier home's clock may have been ahead. A step must be later than the data that it replaces, unless
		// that data is so far in the future that the clock refuses to follow.
		if t.Clock.Hear(got.Latest); !o.MayCut && got.Latest <= t.Clock.Now() {
			return o, message.ErrChanged
		}
		if b.Policy() == bucket.Siblings {
			values, _ := read.Visible(bucket.Siblings, o.Own, o.Now.Time())
			o.Siblings = len(values)
		}
	}
	for i, at := range t.usedItems {
		o.Items[at] = *got.Items[i].Record
	}
	o.Kinds, err = t.ListKinds(ctx, read.Query{Options: t.Options, Key: t.Key}, got.Counts)
	return o, err
}

// renewDeadline gives each call that a large script makes on t a fresh timeout. With one deadline for all
// calls, the script might never reach its commit on a busy node, however often it is retried.
func (t *Txn) renewDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if t.home == nil || !t.home.rootRequest().large {
		return ctx, func() {}
	}
	return t.WithTimeout(t.Lifetime, t.Defaults.Timeout)
}

// Query is [read.Reader.Query] for the transaction's key.
func (t *Txn) Query(ctx context.Context, q read.Query) (read.QueryResult, error) {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	q.Options, q.Key = t.Options, t.Key
	return t.Sequencer.Query(ctx, q)
}

// Items returns the records of the given collection items, such as hash fields, of the transaction's key.
func (t *Txn) Items(ctx context.Context, items []message.Item) ([]kv.Record, error) {
	if records, ok := t.home.readItems(items); ok {
		return records, nil
	}
	got, err := t.Query(ctx, read.Query{Items: items, WithRecords: true})
	return recordsOf(got.Items), err
}

// Range returns the first page of a range of items.
func (t *Txn) Range(ctx context.Context, r message.Range) (p message.Page, err error) {
	got, err := t.Query(ctx, read.Query{Ranges: []message.Range{r}, WithRecords: true})
	if err != nil {
		return p, err
	}
	page := got.Pages[0]
	if t.home != nil && r.Limit == message.MaxRange && page.Next != "" && r.From != "" {
		t.home.markLarge()
	}
	for i := range page.Items {
		p.Names = append(p.Names, page.Items[i].Name)
	}
	p.Records, p.More = recordsOf(page.Items), page.Next != ""
	return p, nil
}

// ByScore is [read.Reader.ByScore] for the key.
func (t *Txn) ByScore(ctx context.Context, q kv.Scores) (found []read.ScoredMember, more bool, err error) {
	if t.home != nil && q.Limit == message.MaxRange && q.After != nil {
		t.home.markLarge()
	}
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	return t.Sequencer.ByScore(ctx, read.ScoreQuery{Options: t.Options, Scores: q, Key: t.Key})
}

// CountScores is [read.Reader.CountScores] for the key.
func (t *Txn) CountScores(ctx context.Context, q kv.Scores) (uint64, error) {
	return t.Sequencer.CountScores(ctx, read.ScoreQuery{Options: t.Options, Scores: q, Key: t.Key})
}

// Count is [read.Reader.Count] for the key.
func (t *Txn) Count(ctx context.Context, kind kv.ItemKind) (uint64, error) {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	return t.Sequencer.Count(ctx, t.Options, t.Key, kind)
}

// Mutate changes the key atomically. If the key no longer matches readSet, the data that the script has read,
// the error matches [message.ErrChanged]. Mutate may be called only once.
func (t *Txn) Mutate(ctx context.Context, ops []message.Op, readSet message.ReadSet) error {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	if err := t.checkStorable(ops); err != nil {
		return err
	}
	t.writes = true
	if t.home != nil {
		return t.mutateAtHome(ctx, ops, readSet.Expiry)
	}
	t.rememberItems(ops, &readSet)
	if err := (write.Mutation{Options: t.Options, Key: t.Key, Ops: ops}).Validate(); err != nil {
		return err
	}
	b, err := t.BucketOf(t.Key)
	if err != nil {
		return err
	}
	if !t.id.IsZero() {
		reply, err := t.shortenReply(ctx, t.origin, t.id, slices.Concat(t.Replies...))
		if err != nil {
			return err
		}
		ops, readSet.Stamps = t.withReceipt(ops, reply), append(slices.Clip(readSet.Stamps), 0)
	}
	p, err := message.Put{Options: t.Options, Key: t.Key, Ops: ops, ReadSet: &readSet, InitialSums: t.openedSums}.ApplyBucket(&b)
	if err != nil {
		return err
	}
	err = t.storeUnderLease(ctx, b, p)
	if t.wasWithdrawn(err) {
		return message.ErrChanged
	}
	if err != nil || t.lease.TimeLeft(time.Now()) > 0 && t.lease.ValidUnder(t.Cluster.View()) {
		return err
	}
	return &kv.Error{
		Code: kv.CodeTimeout, Outcome: kv.Unknown,
		Message: "the lease on the key ended before the replicas had stored the change: read the key to check the result",
	}
}

// wasWithdrawn reports whether err says that the script's exclusive (set-if-absent) write lost against a
// concurrent one and was undone. If so, it picks a new write id for the next run, because replicas would
// treat the old id as a duplicate.
func (t *Txn) wasWithdrawn(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.NotApplied {
		return false
	}
	if !t.writeID.IsZero() {
		t.writeID = kv.NewWriteID(t.Now(), t.Random)
	}
	return true
}

// storeUnderLease writes a script's changes to the replicas of a leaderless bucket. This node must hold the
// key's lease (a lock granted by a quorum), and never forwards the write to another coordinator.
func (t *Txn) storeUnderLease(ctx context.Context, b bucket.Entry, p message.Put) error {
	p.R, p.WriteID = quorum.Quorum, t.writeID
	return t.RunWithPlan(ctx, t.Key, t.N, func(pl quorum.Plan) error {
		if !pl.Owns(t.Self) {
			return message.ErrNotOwner
		}
		done, err := t.Coordinate(ctx, pl.WithFactors(b.Factors), message.ForwardRequest{Put: p, Fresh: true})
		t.Acked = len(done.Acked)
		return err
	})
}

// Confirm checks that the reads of a read-only script were all valid at one moment. Otherwise the error
// matches [message.ErrChanged].
func (t *Txn) Confirm(ctx context.Context, readSet message.ReadSet) error {
	if t.home != nil { // this node is the key's leader and holds its lock, so nothing changed between the reads
		return nil
	}
	t.rememberItems(nil, &readSet)
	names := readSet.ItemsRead()
	got, err := t.Query(ctx, read.Query{Items: names, NoValues: true, Counts: message.ItemKinds})
	if err != nil {
		return err
	}
	if got.Expiry != readSet.Expiry {
		return message.ErrChanged
	}
	at := 0
	for _, r := range readSet.Reads {
		entry := &got.Own
		if r.Item.Kind != 0 {
			entry = &got.Items[at]
			at++
		}
		if entry.Stamp != r.Stamp {
			return message.ErrChanged
		}
	}
	return readSet.CheckKinds(ctx, t.openedSums, got.Sums)
}

// rememberItems records which collection items a script has used. If the script must run again, they are
// prefetched in one read.
func (t *Txn) rememberItems(ops []message.Op, readSet *message.ReadSet) {
	t.usedItems = readSet.ItemsRead()
	for i := range ops {
		if ops[i].Item.Kind != 0 {
			t.usedItems = append(t.usedItems, ops[i].Item)
		}
	}
	// leave room for one more item: the stored reply that deduplicates retries
	t.usedItems = t.usedItems[:min(len(t.usedItems), message.MaxOps-1)]
}

// State returns a hash of the key's value and collections, which differs after every change. It may also
// change without a write, for example after a failover. The transaction must run at the key's leader.
func (t *Txn) State(ctx context.Context) (uint64, error) {
	got, err := t.Query(ctx, read.Query{NoValues: true, Counts: message.ItemKinds, WithRecords: true})
	if err != nil {
		return 0, err
	}
	own := got.Own.Record.WithoutAttachments()
	own.Home = nil // Home holds the leader's version number, which can change while the data stays the same
	b := kv.AppendRecord(binary.BigEndian.AppendUint64(nil, uint64(got.Cutoff)), own)
	for _, s := range got.Sums {
		if !s.Known {
			return 0, &kv.Error{
				Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
				Message: "the home of the key is still counting its items: try again",
			}
		}
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, s.Records), s.Sum)
	}
	return xxhash.Sum64(b), nil
}

// unverifiedKey is a key that a script has read from the local store before this node had checked it against
// a quorum.
type unverifiedKey struct {
	*homeRequest

	held read.Result // snapshot of the local copy (record and item checksums) from before the script read it
}

// readOwnSums returns this node's own record of the key, and the checksums of its items.
func (hr *homeRequest) readOwnSums(ctx context.Context) (read.Result, error) {
	return hr.Collect(ctx, hr.pl, read.Request{Key: hr.key, LocalOnly: true, ItemQuery: &message.ItemQuery{Counts: message.ItemKinds}})
}

// isStale reports whether a script may have read an outdated copy of the key from this node's store. There
// are two signs of that:
//
//   - A quorum has data that the local copy lacks. isStale also updates the copy in that case.
//   - The local copy has changed since the script read it, for example through a repair.
func (k unverifiedKey) isStale(ctx context.Context) (bool, error) {
	if more, err := k.catchUp(ctx); more || err != nil {
		return more, err
	}
	now, err := k.readOwnSums(ctx)
	if err != nil {
		return false, message.NotStarted(err)
	}
	return !k.held.Merged.Covers(now.Merged) || !slices.Equal(k.held.ItemSums(), now.ItemSums()), nil
}
