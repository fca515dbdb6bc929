package home

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/procedure"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// homeTxn is the [procedure.Backend] of a batch of procedures at their key's home, which holds the key's lock exclusively.
type homeTxn struct {
	txn  procedure.Txn
	sq   *Sequencer
	home *homeRequest

	bucket     bucket.Entry
	procedures []*queuedProcedure
	memory     *memoryClaim
	unverified []unverifiedKey // keys that were read from a possibly stale local copy: see [homeTxn.verifyKeys]
	writes     bool            // the transaction has begun to write
}

func (hr *homeRequest) newTxn(o message.Options, b *bucket.Entry, procedures []*queuedProcedure, memory *memoryClaim) *homeTxn {
	hr.expiry.isProcedure = true
	hr.journal = 0
	t := &homeTxn{sq: hr.sq, home: hr, bucket: *b, procedures: procedures, memory: memory}
	t.txn = procedure.NewTxn(hr.key, o, t, hr.sq.reader, hr.sq.pool)
	return t
}

// IsRetry implements [procedure.Backend].
func (t *homeTxn) IsRetry(i int) bool { return t.procedures[i].isRetry }

// RenewDeadline gives each call that a large script makes on t a fresh timeout. With one deadline for all
// calls, the script might never reach its commit on a busy node, however often it is retried.
func (t *homeTxn) RenewDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if !t.home.rootRequest().large {
		return ctx, func() {}
	}
	return t.sq.pool.WithFreshTimeout(ctx, t.sq.pool.Defaults.Timeout)
}

// MarkLarge implements [procedure.Backend].
func (t *homeTxn) MarkLarge() { t.home.markLarge() }

// ReadState implements [procedure.Backend].
func (t *homeTxn) ReadState(ctx context.Context, policy bucket.Policy) (o procedure.KeyState, counts []read.KindCount, err error) {
	q := read.Query{Options: t.txn.Options, Key: t.txn.Key, Counts: message.ItemKinds, WithRecords: true, NoValues: true}
	got, err := t.sq.reader.Query(ctx, q)
	if err != nil {
		return o, nil, err
	}
	o = procedure.KeyState{Own: *got.Own.Record, MaxChanges: t.sq.memory.countAffordableChanges()}
	o.Now, o.MayCut = t.txn.Options.At, got.Latest < t.txn.Options.At
	// An earlier home's clock may have been ahead. A step must be later than the data that it replaces, unless
	// that data is so far in the future that the clock refuses to follow.
	if t.sq.pool.Clock.Hear(got.Latest); !o.MayCut && got.Latest <= t.sq.pool.Clock.Now() {
		return o, nil, message.ErrChanged
	}
	if policy == bucket.Siblings {
		values := o.Own.View(policy.IsLWW(), o.Now.Time()).Values()
		o.Siblings = len(values)
	}
	if got.OmittedBytes > 0 {
		stamp := got.Own.Stamp
		o.LoadValue = func(ctx context.Context) ([]byte, error) { return t.loadValue(ctx, stamp) }
	}
	return o, got.Counts, nil
}

// loadValue reads the large value that ReadState has left out. No client can have written the key since, but a repair
// may have replaced the value, and the procedure must then start again.
func (t *homeTxn) loadValue(ctx context.Context, stamp kv.HLC) ([]byte, error) {
	got, err := t.txn.Query(ctx, read.Query{})
	if err == nil && got.Own.Stamp != stamp {
		err = message.ErrChanged
	}
	return got.Own.Data, err
}

// ReadLocalItems implements [procedure.Backend].
func (t *homeTxn) ReadLocalItems(items []message.Item) ([]kv.Record, bool) {
	return t.home.readItems(items)
}

// At implements [procedure.Backend].
func (t *homeTxn) At(key kv.Key) (*procedure.Txn, error) {
	hr := *t.home
	hr.key, hr.caughtUp, hr.parent = key, hr.isCaughtUp(key), t.home
	own, _, err := hr.sq.pool.Local.Read(kv.Slot{Partition: uint16(hr.pl.Partition), Key: key})
	if err != nil {
		return nil, err
	}
	hr.noteExpiry(own)
	if hr.CheckCaughtUp(own) != nil {
		if err := t.ReserveMemory(unverifiedKeyBytes); err != nil {
			return nil, err
		}
		held, err := hr.readOwnSums(hr.sq.pool.Lifetime)
		if err != nil {
			return nil, err
		}
		t.unverified = append(t.unverified, unverifiedKey{&hr, held})
	}
	return &hr.newTxn(t.txn.Options, &t.bucket, t.procedures, t.memory).txn, nil
}

// verifyKeys checks the keys in t.unverified against a quorum, concurrently. If the script has read a stale
// copy of one, verifyKeys returns an error so that the script runs again.
func (t *homeTxn) verifyKeys(ctx context.Context) error {
	keys, isStale := t.unverified, false
	t.unverified = nil
	for len(keys) > 0 { // a stale key does not end the loop, or the script would run again for each batch
		n := min(len(keys), maxVerifiedKeys)
		stale, err := t.hasStaleKey(ctx, keys[:n])
		if err != nil {
			return err
		}
		keys, isStale = keys[n:], isStale || stale
	}
	if isStale {
		return errDeposed
	}
	return nil
}

// maxVerifiedKeys limits the concurrent reads of verifyKeys, so that a step of many keys does not overload the replicas.
const maxVerifiedKeys = 1024

func (t *homeTxn) hasStaleKey(ctx context.Context, keys []unverifiedKey) (bool, error) {
	ctx, cancel := t.RenewDeadline(ctx)
	defer cancel()
	var all sync.WaitGroup
	more, errs := make([]bool, len(keys)), make([]error, len(keys))
	for i, k := range keys {
		t.sq.pool.SpawnOrRun(&all, func() { more[i], errs[i] = k.isStale(ctx) })
	}
	all.Wait()
	return slices.Contains(more, true), cmp.Or(errs...)
}

// List implements [procedure.Backend].
//
// The home's store has every change that the home made, but may lack keys that earlier homes wrote. So the
// home compares its own list of keys with a quorum's. If they differ on a key, it copies that key from the
// quorum before it lists it.
func (t *homeTxn) List(ctx context.Context, l list.List) (page list.Result, err error) {
	if !kv.IsOneGroup(t.txn.Key.Bucket) {
		return page, procedure.ErrCannotList
	}
	if l.After != "" {
		t.home.markLarge()
	}
	ctx, cancel := t.RenewDeadline(ctx)
	defer cancel()
	pl := t.home.pl
	lists, err := t.home.fetchNames(ctx, message.ListRequest{
		Bucket: t.txn.Key.Bucket, Prefix: l.Prefix, After: l.After, N: max(pl.N, pl.MaxN), Limit: cmp.Or(l.Limit, message.MaxList),
		At: t.txn.Options.At, LastWriteWins: t.bucket.Policy() == bucket.LWW,
	})
	if err != nil {
		return page, err
	}
	names, more := list.Merge(lists, false, func(kv.NodeID, string) bool { return true })
	for _, m := range names {
		if !m.Agreed {
			if m.Presence, err = t.readPresence(ctx, kv.Key{Bucket: t.txn.Key.Bucket, Name: m.Name}); err != nil {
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
func (t *homeTxn) readPresence(ctx context.Context, key kv.Key) (message.Presence, error) {
	if err := t.home.catchUpWith(ctx, key); err != nil {
		return message.Presence{}, err
	}
	kinds, err := t.sq.reader.KindsOf(ctx, t.txn.Options, key)
	return message.PresenceOf(kinds), err
}

// Mutate implements [procedure.Backend].
func (t *homeTxn) Mutate(ctx context.Context, ops []message.Op, readSet message.ReadSet) error {
	t.writes = true
	if err := t.reserveCommit(write.Change{Key: t.txn.Key, Ops: ops}); err != nil {
		return err
	}
	if err := t.validateOps(t.txn.Key, ops); err != nil {
		return err
	}
	if err := t.verifyKeys(ctx); err != nil { // a transaction may have watched other keys of the group
		return err
	}
	return t.storeAtHome(ctx, message.Put{Ops: ops, ReadSet: &readSet}, nil)
}

// MutateAll implements [procedure.Backend].
func (t *homeTxn) MutateAll(ctx context.Context, changes []write.Change) error {
	t.writes = true
	if err := t.reserveCommit(changes...); err != nil {
		return err
	}
	var all []message.Op
	for _, ch := range changes {
		if err := t.validateOps(ch.Key, ch.Ops); err != nil {
			return err
		}
		if all == nil {
			all = slices.Clip(ch.Ops) // usually the only change, which need not be copied
		} else {
			all = append(all, ch.Ops...)
		}
	}
	if err := t.verifyKeys(ctx); err != nil {
		return err
	}
	ctx, cancel := t.RenewDeadline(ctx)
	defer cancel()
	return t.storeAtHome(ctx, message.Put{Ops: all}, changes)
}

// validateOps checks the operations of a procedure at the key's home, which alone may begin with [message.VerbCut].
func (t *homeTxn) validateOps(key kv.Key, ops []message.Op) error {
	if beginsWithCut(ops) {
		ops = ops[1:]
	}
	return write.Mutation{Options: t.txn.Options, Key: key, Ops: ops}.ValidateOps()
}

// storeAtHome atomically stores changes to one or more keys. It stores t.txn.Replies with them, so that a retried
// script gets its earlier reply and does not run again.
func (t *homeTxn) storeAtHome(ctx context.Context, p message.Put, changes []write.Change) error {
	p.Options, p.Key = t.txn.Options, t.txn.Key
	p.Drains = t.txn.Drains
	p, err := p.ApplyBucket(&t.bucket)
	if err != nil {
		return err
	}
	in := requestAtHome(message.ForwardRequest{Put: p, IsFirstAttempt: true, Retry: &message.RetryInfo{}}, t.home, &t.bucket)
	in.GroupChanges = changes
	if in.Replies, err = t.prepareReplies(ctx); err != nil {
		return err
	}
	for _, q := range t.procedures {
		in.BatchSince = append(in.BatchSince, q.since)
		if q.retry.MayHaveRunUnticketed() && q.ID.Compare(in.RetryID) > 0 {
			in.RetryID = q.ID
		}
	}
	done, err := t.home.applyWrite(ctx, in)
	t.txn.Acked = len(done.Acked)
	if err == nil {
		t.startSweeps(p.Ops, changes)
	}
	if errors.Is(err, message.ErrChanged) { // the key is locked, so this can only mean that it expired while the script ran
		return errDeposed // this error makes runAsHome run the batch's scripts again
	}
	return t.recordTaken(ctx, err)
}

// confirmUnchanged finishes a batch of scripts that left the data unchanged. Usually it only checks that this
// node is still the leader. But it stores a script's reply if the script must not run again:
//   - The script is a retry, and its earlier attempt may still arrive.
//   - The script made a change that a later one undid, such as a push before a pop. A client has seen that
//     change.
func (t *homeTxn) confirmUnchanged(ctx context.Context, replies [][]byte) error {
	ctx, cancel := t.RenewDeadline(ctx)
	defer cancel()
	if err := t.verifyKeys(ctx); err != nil {
		return err
	}
	kept := make([][]byte, len(replies))
	copy(kept, t.txn.Replies)
	for i, a := range replies {
		if t.IsRetry(i) && kept[i] == nil {
			kept[i] = a
		}
	}
	if t.txn.Replies = kept; !slices.ContainsFunc(kept, func(a []byte) bool { return a != nil }) {
		return t.home.confirmEpoch(ctx)
	}
	return t.storeAtHome(ctx, message.Put{Ops: []message.Op{{Verb: message.VerbResend}}}, nil)
}

// startEffects starts the side effects of the batch's scripts, such as publishing messages, in the order in
// which the scripts ran.
func (t *homeTxn) startEffects() {
	for i, effect := range t.txn.Effects {
		if effect != nil {
			t.procedures[i].finish = effect()
		}
	}
}

// unverifiedKey is a key that a script has read from the local store before this node had checked it against
// a quorum.
type unverifiedKey struct {
	home *homeRequest
	held read.Result // snapshot of the local copy (record and item checksums) from before the script read it
}

// readOwnSums returns this node's own record of the key, and the checksums of its items.
func (hr *homeRequest) readOwnSums(ctx context.Context) (read.Result, error) {
	q := read.Request{Key: hr.key, LocalOnly: true, ItemQuery: &message.ItemQuery{Counts: message.ItemKinds}}
	return hr.sq.reader.Collect(ctx, hr.pl, q)
}

// isStale reports whether a script may have read an outdated copy of the key from this node's store. There
// are two signs of that:
//
//   - A quorum has data that the local copy lacks. isStale also updates the copy in that case.
//   - The local copy has changed since the script read it, for example through a repair.
func (k unverifiedKey) isStale(ctx context.Context) (bool, error) {
	if more, err := k.home.catchUp(ctx); more || err != nil {
		return more, err
	}
	now, err := k.home.readOwnSums(ctx)
	if err != nil {
		return false, message.NotStarted(err)
	}
	return !k.held.Merged.Covers(now.Merged) || !slices.Equal(k.held.ItemSums(), now.ItemSums()), nil
}
