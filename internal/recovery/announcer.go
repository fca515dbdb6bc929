package recovery

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// announceTimeout bounds one announcement, the sync of its receiver included.
	announceTimeout = 2 * time.Second
	// maxAnnouncing bounds the announcements under way.
	maxAnnouncing = 16
	// minRetryDelay and maxRetryDelay bound the pause after an attempt that failed. It
	// doubles each time, less up to a half by chance.
	minRetryDelay, maxRetryDelay = 50 * time.Millisecond, 2 * time.Second
	// reviewInterval is how soon a change of the layouts is noticed that nobody told
	// of by [Ledger.Review], and the first write after a rest.
	reviewInterval = time.Second
	// rivalTimeout is how long a member may go on taking a process that has vanished
	// with its host for this node, and more.
	rivalTimeout = 8 * time.Second
)

// Errors of [KeeperConfig].Announce by which a member turns this process away.
var (
	// ErrReplaced: the member has heard of a later data directory of this node.
	ErrReplaced = errors.New("another data directory has taken the place of this one")
	// ErrOtherProcess: the member is connected to another process of this node.
	ErrOtherProcess = errors.New("another process runs as this node")
)

// KeeperConfig is what a [Keeper] is made of. All of it is required.
type KeeperConfig struct {
	Ledger *Ledger
	// Announce tells a member and returns its answer. It is called by several
	// goroutines at once, never twice at once for one member, and returns soon
	// after its context ends.
	Announce func(ctx context.Context, to kv.NodeID, a Announcement) (Known, error)
	// Connected reports, at once, whether a connection to a member stands. A member
	// that was cut off is told again: it may take another process for this node now.
	Connected func(kv.NodeID) bool
	// Quit is called, perhaps again and again, when this process must end: its
	// directory was replaced, or another process is this node. It returns at once.
	Quit func(why error)
	// OnSetBack is called when the disk turns out to have been set back, while
	// the node is not registered. It moves all that the disk holds into
	// quarantine, raises the count of starts durably beyond
	// beyond, and returns it. If it fails, or the node ends meanwhile, it is
	// called again, after a restart too.
	OnSetBack func(ctx context.Context, beyond uint64) (starts uint64, err error)
	// Chapter is how often at most a new chapter begins. A disk that is set back
	// by less than about that may go unnoticed, and by more if of the chapters
	// that it lost only members heard that are away when it comes back: a
	// chapter counts as begun when it is on this disk, and is told to each member
	// as soon as that can be reached. Acknowledged counts what the node has
	// acknowledged: no chapter begins while it stays the same.
	Chapter      time.Duration
	Acknowledged func() uint64
	// Patience is how long a node that has started waits for enough members to
	// be sure that its disk was not set back, see [HasStartQuorum], before [HasMajority] of
	// them suffice. Zero: for ever.
	Patience time.Duration
	// Random returns 64 random bits. It is called once, by NewKeeper.
	Random func() uint64
	Log    *zap.Logger
}

// Keeper sees to it that the members of the cluster know how far this node has
// come, and with it that the node is registered. One goroutine runs it.
type Keeper struct {
	KeeperConfig

	salt     uint64
	digest   uint64 // of the view that the members are of
	ids      []kv.NodeID
	members  map[kv.NodeID]*member // by those ids
	inFlight int
	results  chan announceResult // has room for all that are under way
	calls    sync.WaitGroup

	lost               Position // the furthest that the disk is known to have lost
	quarantineFailures int      // attempts at putting the disk's records away that failed
	retryAt            time.Time

	began        time.Time // when the start did, as far as others can tell
	checkpointAt time.Time // when the chapter began
	acknowledged uint64    // then
	failing      bool      // the ledger cannot be written
	rivalErr     error     // another process outlasts this one, in the words of a member
}

// member is what the keeper knows of another node.
type member struct {
	stored Position // what it said it stored
	by     Start    // in which of its starts
	// remembers says that it knew of a position that is surely past, or was lost.
	// Who did not has never heard of this node, or its own disk was emptied since.
	remembers bool
	// rivalSince is since when the member takes another process for this node, without
	// a break; zero: it does not.
	rivalSince time.Time
	inFlight   bool
	failures   int // in a row
	next       time.Time
}

type announceResult struct {
	from      kv.NodeID
	announced History
	reply     Known
	err       error
}

// NewKeeper returns a keeper that does nothing before Run.
func NewKeeper(c KeeperConfig) *Keeper {
	return &Keeper{KeeperConfig: c, salt: c.Random(), members: make(map[kv.NodeID]*member), results: make(chan announceResult, maxAnnouncing)}
}

// Run keeps the node registered until ctx ends and everything that it began has
// ended.
//
// Each turn looks at all there is to do. What it does is a function of that, not
// of what woke it up: of two events at the same moment either may be the first.
func (k *Keeper) Run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer k.calls.Wait()
	defer cancel()
	k.began, k.checkpointAt, k.acknowledged = time.Now(), time.Now(), k.Acknowledged()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for ctx.Err() == nil {
		now := time.Now()
		if k.ensureQuarantined(ctx, now) {
			k.updateRegistration(now)
			k.announceToMembers(ctx, now)
		}
		if len(k.results) > 0 { // a select would choose at random, and a simulation could not repeat its runs
			k.handleResult(<-k.results)
			continue
		}
		timer.Reset(k.nextWakeup(now).Sub(now))
		select {
		case <-ctx.Done():
		case <-timer.C:
		case <-k.Ledger.wake:
			time.Sleep(wakeDelay)
		case a := <-k.results:
			k.handleResult(a)
		}
	}
}

// wakeDelay is how long the keeper leaves the store to whoever woke it up: what belongs to one
// piece of news is stored together.
const wakeDelay = 500 * time.Microsecond

// ensureQuarantined reports whether the disk is one to go on with: if it was set back, once
// what it held is in quarantine.
func (k *Keeper) ensureQuarantined(ctx context.Context, now time.Time) bool {
	if !k.Ledger.isQuarantinePending() {
		return true
	}
	if now.Before(k.retryAt) {
		return false
	}
	err := k.quarantineDisk(ctx)
	if err != nil {
		k.Log.Error("what the disk held when it was set back could not be put into quarantine, the node stays out until it can",
			zap.Error(err))
		k.retryAt = time.Now().Add(k.retryDelay(0, k.quarantineFailures))
		k.quarantineFailures++
		return false
	}
	k.quarantineFailures, k.lost, k.began = 0, Position{}, now
	return true
}

func (k *Keeper) quarantineDisk(ctx context.Context) error {
	starts, err := k.OnSetBack(ctx, max(k.lost.Start.Number, k.Ledger.Start().Number))
	if err != nil {
		return err
	}
	return k.Ledger.resumeAfterRollback(k.lost, starts)
}

// updateRegistration brings the members, the chapter and the registration up to date.
func (k *Keeper) updateRegistration(now time.Time) {
	view, pendingView := k.Ledger.config.View(), k.Ledger.config.Ahead()
	if pendingView.Digest() != k.digest {
		k.digest = pendingView.Digest()
		k.setMembers(otherMembers(pendingView, k.Ledger.config.Self)) // newcomers know of the starts before they count
	}
	start, wasRegistered := k.Ledger.Start(), k.Ledger.Registered()
	byQuorum := k.hasQuorum(view, start, now)
	registered := byQuorum || k.isConfirmed(start)
	if !registered && k.rivalErr != nil {
		k.Quit(k.rivalErr)
	}
	k.rivalErr = nil
	var settled uint64
	if registered && HasStartQuorum(pendingView, k.Ledger.config.Self, k.storedBy(start)) {
		settled = k.digest
	}
	k.Ledger.settled.Store(settled)
	k.recordProgress(now, start, wasRegistered, registered, byQuorum)
}

// recordProgress stores a change of the registration, or else begins a chapter if one is due. was and
// is say whether the node took part and whether it may now. sure is false if only an operator says so.
func (k *Keeper) recordProgress(now time.Time, start Start, wasRegistered, registered, byQuorum bool) {
	switch {
	case registered && !wasRegistered && !byQuorum:
		k.Ledger.registered.Store(true)
		k.Log.Warn("an operator confirmed this start: the node takes part, although too few members are up to rule out a rollback of its disk",
			zap.Uint64("starts", start.Number))
	case registered != wasRegistered || byQuorum && len(k.Ledger.currentHistory().Recent) > 0:
		k.logStoreError(k.Ledger.setRegistered(registered))
		msg := "too few members know of this start of the node: it takes no part"
		if registered {
			msg = "enough members know of this start of the node: it takes part"
		}
		k.Log.Info(msg, zap.Bool("registered", k.Ledger.Registered()), zap.Uint64("starts", start.Number))
	case registered && now.Sub(k.checkpointAt) >= k.Chapter && k.acknowledged != k.Acknowledged():
		k.checkpointAt, k.acknowledged = now, k.Acknowledged()
		k.logStoreError(k.Ledger.addCheckpoint())
	}
}

// storedBy returns who is known to have stored a start.
func (k *Keeper) storedBy(start Start) func(kv.NodeID) bool {
	return func(id kv.NodeID) bool {
		m := k.members[id]
		return m != nil && m.stored.Start == start
	}
}

// hasQuorum reports whether enough members know of this start.
func (k *Keeper) hasQuorum(view ring.View, start Start, now time.Time) bool {
	self, wasRegistered, stored := k.Ledger.config.Self, k.Ledger.Registered(), k.storedBy(start)
	vouched := func(id kv.NodeID) bool { return stored(id) && k.members[id].remembers }
	all := view.Newest() != nil && !slices.ContainsFunc(otherMembers(view, self), not(stored))
	if all || HasStartQuorum(view, self, vouched) {
		return true
	}
	if wasRegistered && KeepsStartQuorum(view, self, stored) {
		return true // it is known for this start that the disk was not set back
	}
	if k.hasRival() || k.Patience == 0 || now.Sub(k.began) < k.Patience || !HasMajority(view, self, stored) {
		return false
	}
	if !wasRegistered {
		k.Log.Warn("the node takes part although members are away that would know if its disk had been set back")
	}
	return true
}

// isConfirmed reports whether the node may take part because an operator confirmed this start. The
// operator speaks only for the members that cannot be reached: all others must have stored it.
func (k *Keeper) isConfirmed(start Start) bool {
	if k.Ledger.confirmed.Load() != start.Number || k.hasRival() {
		return false
	}
	return k.Ledger.Registered() || !slices.ContainsFunc(k.ids, func(id kv.NodeID) bool {
		m := k.members[id]
		return m.stored.Start != start && (m.failures == 0 || k.Connected(id))
	})
}

// hasRival reports whether a member takes another process for this node.
func (k *Keeper) hasRival() bool {
	return slices.ContainsFunc(k.ids, func(id kv.NodeID) bool { return !k.members[id].rivalSince.IsZero() })
}

func not(is func(kv.NodeID) bool) func(kv.NodeID) bool {
	return func(id kv.NodeID) bool { return !is(id) }
}

// setMembers makes ids, in ascending order, the members.
func (k *Keeper) setMembers(ids []kv.NodeID) {
	old := k.members
	k.ids, k.members = ids, make(map[kv.NodeID]*member, len(ids))
	for _, id := range ids {
		if k.members[id] = old[id]; k.members[id] == nil {
			k.members[id] = new(member)
		}
	}
}

// logStoreError logs the first of a row of failures. Whatever failed is tried again at
// the next turn.
func (k *Keeper) logStoreError(err error) {
	if err != nil && !k.failing {
		k.Log.Error("the node's own history could not be stored; trying again", zap.Error(err))
	}
	k.failing = err != nil
}

// announceToMembers tells those members that do not know of the tip of the history.
func (k *Keeper) announceToMembers(ctx context.Context, now time.Time) {
	for _, id := range k.ids {
		if m := k.members[id]; k.inFlight < maxAnnouncing && !m.inFlight && k.needsAnnouncement(id) && !now.Before(m.next) {
			m.inFlight = true
			k.inFlight++
			k.sendAnnouncement(ctx, id)
		}
	}
}

// needsAnnouncement reports whether a member is to be told: it has not stored the tip of the
// history, or it has started again since, perhaps with an empty disk, or it was
// out of reach.
func (k *Keeper) needsAnnouncement(id kv.NodeID) bool {
	m := k.members[id]
	return m.stored != k.Ledger.currentHistory().Tip() || k.Ledger.startsOf(id) > m.by.Number || !k.Connected(id)
}

func (k *Keeper) sendAnnouncement(ctx context.Context, id kv.NodeID) {
	announced := k.Ledger.currentHistory()
	k.calls.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, announceTimeout)
		defer cancel()
		reply, err := k.Announce(ctx, id, Announcement{From: k.Ledger.config.Self, History: announced})
		k.results <- announceResult{from: id, announced: announced, reply: reply, err: err}
	})
}

// handleResult draws the consequences of an answer.
func (k *Keeper) handleResult(a announceResult) {
	k.inFlight--
	m := k.members[a.from]
	if m == nil {
		return // a member no longer
	}
	m.inFlight = false
	k.trackRival(m, a)
	switch {
	case errors.Is(a.err, ErrReplaced):
		k.Quit(a.err)
	case a.err == nil && a.reply.Stored:
		m.failures, m.next = 0, time.Now().Add(minRetryDelay)
		m.stored, m.by = a.announced.Tip(), a.reply.By
		m.remembers = m.remembers || a.announced.InBase(a.reply.Remembered)
		return
	case a.err == nil && !k.Ledger.currentHistory().Contains(a.reply.Remembered):
		m.remembers = true
		k.handleRollback(a)
	}
	m.next = time.Now().Add(k.retryDelay(a.from, m.failures))
	m.failures++
}

// trackRival notes whether a member takes another process for this node. Any two
// processes need a member in common to be registered, and that takes only one of
// them at a time: the one that is not registered ends, once the other has outlasted
// all that a member could take for it by mistake.
func (k *Keeper) trackRival(m *member, a announceResult) {
	switch {
	case !errors.Is(a.err, ErrOtherProcess):
		m.rivalSince = time.Time{}
	case m.rivalSince.IsZero():
		m.rivalSince, m.stored = time.Now(), Position{}
		k.Log.Warn("a member takes another process for this node: one of the two will end", zap.Stringer("member", a.from), zap.Error(a.err))
	case time.Since(m.rivalSince) >= rivalTimeout:
		k.rivalErr = a.err
	}
}

// handleRollback is called when a member remembers what the disk does not.
func (k *Keeper) handleRollback(a announceResult) {
	if a.reply.Remembered.compare(k.lost) > 0 {
		k.lost = a.reply.Remembered
	}
	if k.Ledger.isQuarantinePending() {
		return
	}
	level, text := zap.ErrorLevel, "the disk of this node was emptied or set back, or another process runs on a copy of it: "+
		"what it holds goes into quarantine, and the node merges everything from the others before it counts again"
	if st := k.Ledger.Stats(); st.Cause == CauseSetBack && st.Fallen == st.Partitions {
		level, text = zap.InfoLevel, "the others remember what was lost with the disk: the node merges it from them before it counts again"
	}
	k.Log.Log(level, text, zap.Stringer("member", a.from), zap.Uint64("remembers starts", a.reply.Remembered.Start.Number),
		zap.Uint64("remembers chapter", a.reply.Remembered.Checkpoint), zap.Uint64("starts", a.announced.Tip().Start.Number))
	k.logStoreError(k.Ledger.recordRollback())
}

// nextWakeup returns when there is something to do if nothing happens.
func (k *Keeper) nextWakeup(now time.Time) time.Time {
	next := now.Add(reviewInterval)
	if k.Ledger.isQuarantinePending() {
		return k.retryAt
	}
	for _, at := range []time.Time{k.checkpointAt.Add(k.Chapter), k.began.Add(k.Patience)} {
		if at.After(now) && at.Before(next) {
			next = at
		}
	}
	for _, id := range k.ids {
		if m := k.members[id]; !m.inFlight && k.inFlight < maxAnnouncing && k.needsAnnouncement(id) && m.next.Before(next) {
			next = m.next
		}
	}
	return next
}

// retryDelay returns how long to wait after so many failures. It is a function of
// its arguments, so that no order of answers changes it.
func (k *Keeper) retryDelay(id kv.NodeID, failures int) time.Duration {
	limit := min(minRetryDelay<<min(failures, 10), maxRetryDelay)
	return limit - time.Duration(rand.NewPCG(k.salt^uint64(id), uint64(failures)).Uint64()%uint64(limit/2))
}
