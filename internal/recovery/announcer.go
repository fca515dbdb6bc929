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
	// maxAnnouncing limits the number of members to which the [Announcer] sends concurrently.
	maxAnnouncing = 16
	// minRetryDelay and maxRetryDelay bound the delay after a failed attempt. The delay doubles with each
	// failure, and jitter shortens it by up to half.
	minRetryDelay, maxRetryDelay = 50 * time.Millisecond, 2 * time.Second
	// reviewInterval is the longest time that the Announcer sleeps. Some events do not wake the Announcer,
	// such as the first write after an idle period or an unreported change of the ring layout. It notices
	// them within this interval.
	reviewInterval = time.Second
	// rivalTimeout is how long members must keep reporting another process with this node's ID before this
	// process exits. It exceeds the time needed to detect a dead connection, so that a crashed predecessor is
	// not mistaken for a running process.
	rivalTimeout = 8 * time.Second
)

// [AnnouncerConfig].Announce returns these errors if a member rejects this process.
var (
	// ErrReplaced means that the member knows of a newer data directory for this node.
	ErrReplaced = errors.New("this data directory has been replaced by another one")
	// ErrOtherProcess means that the member is connected to another process with this node's ID.
	ErrOtherProcess = errors.New("another process is running with this node's ID")
)

// AnnouncerConfig configures an [Announcer]. All fields are required.
type AnnouncerConfig struct {
	Tracker *Tracker
	// Announce sends a member the counters by which it can detect a rollback of this node's disk, and returns
	// the reply. It is called concurrently, but never twice at once for the same member. It must set its
	// own deadlines, and return soon after ctx is canceled.
	Announce func(ctx context.Context, to kv.NodeID, a Announcement) (AnnounceReply, error)
	// Relay calls [Relay.Forward] on a member, which may be this node.
	Relay func(ctx context.Context, via kv.NodeID, own Checkpoint) (NodeIDs, error)
	// Connected reports whether there is an open connection to a member. It must not block. After a
	// disconnect, the Announcer introduces this process to the member again, because a second process may
	// have connected to the member under the same node ID in the meantime.
	Connected func(kv.NodeID) bool
	// Quit is called if this process must exit, because its data directory was replaced or another process
	// has its node ID. It may be called repeatedly, and must not block.
	Quit func(why error)
	// OnRollback is called when this node's disk turns out to have been rolled back to an older state. The
	// node serves no requests during the call. OnRollback must move all records to quarantine. It must then
	// durably set the node's restart counter to a value > beyond, and return that value. If OnRollback fails
	// or the process exits, it is called again, even after a restart.
	OnRollback func(ctx context.Context, beyond uint64) (starts uint64, err error)
	// CheckpointInterval is the time within which a checkpoint follows a write. In a checkpoint, the node increments a
	// counter on its disk and sends the new value to the other members. If the counter is lower after a
	// restart, they know that the disk was rolled back to an older state.
	//
	// A rollback by less than about one interval may go undetected. A longer one goes undetected while all
	// members that know the newer value are down.
	CheckpointInterval time.Duration
	// RecordWrites returns how many records this node has changed or removed. While that number stays the same, a
	// disk rollback would neither lose a write nor bring back an old record, so the node sends no periodic reports.
	RecordWrites func() uint64
	// RegisterTimeout is how long a starting node waits for enough members to verify that its disk was not
	// rolled back (see [HasStartQuorum]). After the timeout, a simple majority that includes the node itself
	// is enough, although that can miss a rollback (see [HasMajority]). Zero means no timeout.
	RegisterTimeout time.Duration
	// Random returns 64 random bits. [NewAnnouncer] calls it once.
	Random func() uint64
	Log    *zap.Logger
}

// Announcer lets the other members detect a rollback of this node's disk to an older state. It sends them two
// counters from that disk, which they save and later compare. One counter grows with each start of the
// process, and the other grows periodically while the node acknowledges writes. The Announcer also handles
// any rollback that the members detect.
//
// A starting node may serve requests only after enough members have saved its counters. The node is then
// called registered.
//
// Only the goroutine in Run uses the Announcer's state.
type Announcer struct {
	AnnouncerConfig

	salt     uint64
	digest   uint64 // hash of the ring layouts when ids was last updated, to notice membership changes
	ids      []kv.NodeID
	members  map[kv.NodeID]*member // the state of each member in ids
	inFlight int
	results  chan announceResult // has room for the results of all announcements in flight
	calls    sync.WaitGroup

	lastTip  Position // the position that relayCheckpoint has last considered
	relaying bool     // a checkpoint is on its way through a relay

	requested     Position // the latest checkpoint that was taken for [Tracker.AwaitCheckpoint]
	requestsTaken uint64   // the number of requests that preceded it

	// lost is set when members detect that this node's disk was rolled back. It holds the highest restart and
	// checkpoint counters that they remember from before the rollback.
	lost               Position
	quarantineFailures int // number of failed attempts to move the records to quarantine
	retryAt            time.Time

	began        time.Time // when the node began to wait for members to acknowledge its start
	checkpointAt time.Time // when the node last incremented its rollback detection counter
	recordWrites uint64    // the result of RecordWrites at the last increment of that counter
	failing      bool      // the last attempt to save the node's History to disk failed
	// rivalErr reports that a second process is using this node's ID. It is set once a member's reports of
	// that process have lasted for rivalTimeout.
	rivalErr error
}

// member is the Announcer's state for one other node.
type member struct {
	stored Position // this node's rollback detection counters, as the other node last saved them
	by     Start    // which run of the other node saved those counters; after a restart it may have lost them
	// remembers is true if the other node knew this node before this node's current start, and so can detect
	// a rollback of this node's disk. A node that has never seen this node cannot, and neither can one whose
	// own disk was wiped.
	//
	// Having seen only starts that no quorum acknowledged is not enough, unless the other node has actually
	// detected a rollback.
	remembers bool
	// rivalSince is the time since which the member has continuously reported another process with this
	// node's ID. It is zero if the member reports none.
	rivalSince time.Time
	inFlight   bool
	failures   int // number of consecutive failed announcements
	next       time.Time
}

type announceResult struct {
	from      kv.NodeID
	announced History
	reply     AnnounceReply
	err       error
	relayed   bool // the result is from a relay, and storedBy takes the place of from and reply
	storedBy  NodeIDs
}

// NewAnnouncer returns an Announcer. It does nothing until [Announcer.Run] is called.
func NewAnnouncer(c AnnouncerConfig) *Announcer {
	return &Announcer{
		AnnouncerConfig: c, salt: c.Random(), members: make(map[kv.NodeID]*member), results: make(chan announceResult, maxAnnouncing),
	}
}

// Run announces the node and keeps it registered until ctx is canceled. It returns after all announcements in
// flight have finished.
//
// Each iteration decides what to do from the current state, not from the event that woke it. The order of
// simultaneous events therefore does not matter.
func (an *Announcer) Run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer an.calls.Wait()
	defer cancel()
	an.began, an.checkpointAt, an.recordWrites = time.Now(), time.Now(), an.RecordWrites()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for ctx.Err() == nil {
		now := time.Now()
		if an.ensureQuarantined(ctx, now) {
			an.updateRegistration(now)
			an.serveCheckpointRequests()
			an.relayCheckpoint(ctx)
			an.announceToMembers(ctx, now)
		}
		// Handle finished announcements before the select. A select chooses randomly among ready cases, and
		// the simulation tests need this code to be deterministic.
		if len(an.results) > 0 {
			an.handleResult(<-an.results)
			continue
		}
		timer.Reset(an.nextWakeup(now).Sub(now))
		select {
		case <-ctx.Done():
		case <-timer.C:
		case <-an.Tracker.wake:
			time.Sleep(wakeDelay)
		case a := <-an.results:
			an.handleResult(a)
		}
	}
}

// wakeDelay is how long the Announcer waits after it is woken, so that the goroutine that woke it can finish
// its writes to the store first.
const wakeDelay = 500 * time.Microsecond

// ensureQuarantined moves all records to quarantine if the disk was found to be rolled back to an older
// state. It returns true if there is nothing left to move. After a failure it returns false, and a later call
// retries.
func (an *Announcer) ensureQuarantined(ctx context.Context, now time.Time) bool {
	if !an.Tracker.isQuarantinePending() {
		return true
	}
	if now.Before(an.retryAt) {
		return false
	}
	err := an.quarantineDisk(ctx)
	if err != nil {
		an.Log.Error("failed to quarantine the records of a rolled-back disk; the node will not serve requests until a retry succeeds",
			zap.Error(err))
		an.retryAt = time.Now().Add(an.retryDelay(0, an.quarantineFailures))
		an.quarantineFailures++
		return false
	}
	an.quarantineFailures, an.lost, an.began = 0, Position{}, now
	return true
}

func (an *Announcer) quarantineDisk(ctx context.Context) error {
	starts, err := an.OnRollback(ctx, max(an.lost.Start.Number, an.Tracker.Start().Number))
	if err != nil {
		return err
	}
	return an.Tracker.resumeAfterRollback(an.lost, starts)
}

// updateRegistration decides whether this node may serve requests. That requires enough members to have
// acknowledged the node's start. It also refreshes the member list, and advances the rollback detection
// counter if that is due.
func (an *Announcer) updateRegistration(now time.Time) {
	view, pendingView := an.Tracker.config.View(), an.Tracker.config.PendingView()
	if pendingView.Digest() != an.digest {
		an.digest = pendingView.Digest()
		// Announce to joining nodes too. By the time they count toward quorums, they must already know about
		// this process.
		an.setMembers(otherMembers(pendingView, an.Tracker.config.Self))
	}
	start, wasRegistered := an.Tracker.Start(), an.Tracker.Registered()
	byQuorum := an.hasQuorum(view, start, now)
	registered := byQuorum || an.isConfirmed(start)
	if !registered && an.rivalErr != nil {
		an.Quit(an.rivalErr)
	}
	an.rivalErr = nil
	var settled uint64
	if registered && HasStartQuorum(pendingView, an.Tracker.config.Self, an.storedBy(start)) {
		settled = an.digest
	}
	an.Tracker.settled.Store(settled)
	an.recordProgress(now, start, wasRegistered, registered, byQuorum)
	if byQuorum && len(an.Tracker.currentHistory().Recent) > 0 && !slices.ContainsFunc(an.ids, not(an.storedBy(start))) {
		an.logStoreError(an.Tracker.forgetEarlierStarts())
	}
}

// recordProgress lets this node serve requests if registered is true, and otherwise stops it from serving.
// It logs each such change. byQuorum is false if an operator gave the permission, and not a quorum of members.
//
// While the node acknowledges writes, recordProgress also periodically increments a counter on its disk. The
// other members remember that counter, so a lower value tells them that the disk was rolled back.
func (an *Announcer) recordProgress(now time.Time, start Start, wasRegistered, registered, byQuorum bool) {
	switch {
	case registered && !wasRegistered && !byQuorum:
		an.Tracker.registered.Store(true)
		an.Log.Warn("an operator confirmed this start: the node takes part, although too few members are up to rule out a rollback of its disk",
			zap.Uint64("starts", start.Number))
	case registered != wasRegistered || byQuorum && an.Tracker.lastRegistered() < start.Number:
		an.logStoreError(an.Tracker.setRegistered(registered))
		msg := "too few members have registered this node's start: the node does not take part in the cluster"
		if registered {
			msg = "enough members have registered this node's start: the node takes part in the cluster"
		}
		an.Log.Info(msg, zap.Bool("registered", an.Tracker.Registered()), zap.Uint64("starts", start.Number))
	case registered && an.isCheckpointDue(now) && an.recordWrites != an.RecordWrites():
		an.checkpointAt, an.recordWrites = now, an.RecordWrites()
		an.logStoreError(an.Tracker.addCheckpoint())
	}
}

// storedBy returns a predicate that reports whether a member has acknowledged the announcement of this
// process. start identifies the process.
func (an *Announcer) storedBy(start Start) func(kv.NodeID) bool {
	return func(id kv.NodeID) bool {
		m := an.members[id]
		return m != nil && m.stored.Start == start
	}
}

// hasQuorum reports whether enough members have acknowledged the announcement of this process, so that the
// node may serve requests. start identifies the process.
func (an *Announcer) hasQuorum(view ring.View, start Start, now time.Time) bool {
	self, wasRegistered, stored := an.Tracker.config.Self, an.Tracker.Registered(), an.storedBy(start)
	vouched := func(id kv.NodeID) bool { return stored(id) && an.members[id].remembers }
	all := view.Newest() != nil && !slices.ContainsFunc(otherMembers(view, self), not(stored))
	if all || HasStartQuorum(view, self, vouched) {
		return true
	}
	if wasRegistered && KeepsStartQuorum(view, self, stored) {
		return true // a disk rollback has already been ruled out since this process started
	}
	if an.hasRival() || an.RegisterTimeout == 0 || now.Sub(an.began) < an.RegisterTimeout || !HasMajority(view, self, stored) {
		return false
	}
	if !wasRegistered {
		an.Log.Warn("the node takes part in the cluster, although the members that could detect a rollback of its disk are unreachable")
	}
	return true
}

// isConfirmed reports whether the node may serve requests on an operator's word. Normally a quorum of members
// must first check that the node's disk was not rolled back. If too few members are up, an operator can vouch
// for the disk instead. Every reachable member must still have checked the disk and acknowledged this start.
func (an *Announcer) isConfirmed(start Start) bool {
	if an.Tracker.confirmed.Load() != start.Number || an.hasRival() {
		return false
	}
	return an.Tracker.Registered() || !slices.ContainsFunc(an.ids, func(id kv.NodeID) bool {
		m := an.members[id]
		return m.stored.Start != start && (m.failures == 0 || an.Connected(id))
	})
}

// hasRival reports whether any member is connected to another process with this node's ID.
func (an *Announcer) hasRival() bool {
	return slices.ContainsFunc(an.ids, func(id kv.NodeID) bool { return !an.members[id].rivalSince.IsZero() })
}

func not(is func(kv.NodeID) bool) func(kv.NodeID) bool {
	return func(id kv.NodeID) bool { return !is(id) }
}

// setMembers replaces the member list with ids, which must be sorted. It keeps the state of the members that
// stay.
func (an *Announcer) setMembers(ids []kv.NodeID) {
	old := an.members
	an.ids, an.members = ids, make(map[kv.NodeID]*member, len(ids))
	for _, id := range ids {
		if an.members[id] = old[id]; an.members[id] == nil {
			an.members[id] = new(member)
		}
	}
}

// logStoreError logs err, unless it is nil or the previous write failed too. The next iteration of Run
// retries the write.
func (an *Announcer) logStoreError(err error) {
	if err != nil && !an.failing {
		an.Log.Error("failed to store the node's start history; retrying", zap.Error(err))
	}
	an.failing = err != nil
}

// announceToMembers sends this node's rollback detection counters, in the background, to each member that may
// not have the latest values. After a failed send, a member is skipped until its retry delay has passed.
func (an *Announcer) announceToMembers(ctx context.Context, now time.Time) {
	for _, id := range an.ids {
		if m := an.members[id]; an.inFlight < maxAnnouncing && !m.inFlight && an.needsAnnouncement(id) && !now.Before(m.next) {
			m.inFlight = true
			an.inFlight++
			an.sendAnnouncement(ctx, id)
		}
	}
}

// needsAnnouncement reports whether this node must send its rollback detection counters to a member. It must
// if the member has not acknowledged the latest values, or is disconnected. It also must if the member has
// restarted, because the member may have lost its disk.
func (an *Announcer) needsAnnouncement(id kv.NodeID) bool {
	m := an.members[id]
	return !an.isUpToDate(m) || an.Tracker.startsOf(id) > m.by.Number || !an.Connected(id)
}

func (an *Announcer) sendAnnouncement(ctx context.Context, id kv.NodeID) {
	announced := an.Tracker.currentHistory()
	an.calls.Go(func() {
		reply, err := an.Announce(ctx, id, Announcement{From: an.Tracker.config.Self, History: announced})
		an.results <- announceResult{from: id, announced: announced, reply: reply, err: err}
	})
}

// handleResult processes the result of one announcement.
func (an *Announcer) handleResult(a announceResult) {
	an.inFlight--
	if a.relayed {
		an.handleRelayResult(a)
		return
	}
	m := an.members[a.from]
	if m == nil {
		return // the member that replied has since left the cluster
	}
	m.inFlight = false
	an.trackRival(m, a)
	switch {
	case errors.Is(a.err, ErrReplaced):
		an.Quit(a.err)
	case a.err == nil && a.reply.Stored:
		m.failures, m.next = 0, time.Now().Add(minRetryDelay)
		m.stored, m.by = a.announced.Tip(), a.reply.By
		if known := a.reply.Remembered.Start.Number; known != 0 && known <= an.Tracker.lastRegistered() {
			m.remembers = true
		}
		return
	case a.err == nil && !an.Tracker.currentHistory().Contains(a.reply.Remembered):
		m.remembers = true
		an.handleRollback(a)
	}
	m.next = time.Now().Add(an.retryDelay(a.from, m.failures))
	m.failures++
}

// trackRival handles a member's report that a second process is using this node's ID. A brief report may be
// caused by a stale connection to a dead process, and is ignored. Once the reports have lasted for
// rivalTimeout, this process exits, unless a quorum of members has accepted it.
//
// At most one of the two processes can have a quorum. Any two quorums share a member, and a member accepts
// only one process per node ID. That does not hold if the members were copied too, so package membership
// keeps copies from contacting the originals.
func (an *Announcer) trackRival(m *member, a announceResult) {
	switch {
	case !errors.Is(a.err, ErrOtherProcess):
		m.rivalSince = time.Time{}
	case m.rivalSince.IsZero():
		m.rivalSince, m.stored = time.Now(), Position{}
		an.Log.Warn("a member is connected to another process with this node's ID: one of the two will exit",
			zap.Stringer("member", a.from), zap.Error(a.err))
	case time.Since(m.rivalSince) >= rivalTimeout:
		an.rivalErr = a.err
	}
}

// handleRollback records that this node's disk was rolled back to an older state. It is called when a member
// remembers a start or checkpoint of this node that the disk lacks.
func (an *Announcer) handleRollback(a announceResult) {
	if a.reply.Remembered.compare(an.lost) > 0 {
		an.lost = a.reply.Remembered
	}
	if an.Tracker.isQuarantinePending() {
		return
	}
	level, text := zap.ErrorLevel, "this node's disk was wiped or rolled back, or another process is running on a copy of it: "+
		"its records go to quarantine, and the node must catch up from other replicas before it counts for reads"
	if st := an.Tracker.Stats(); st.Cause == CauseRollback && st.OutOfSync == st.Partitions {
		level, text = zap.InfoLevel, "members confirm that the disk lost data: "+
			"the node must catch up from other replicas before it counts for reads"
	}
	an.Log.Log(level, text, zap.Stringer("member", a.from), zap.Uint64("remembers starts", a.reply.Remembered.Start.Number),
		zap.Uint64("remembers chapter", a.reply.Remembered.Checkpoint), zap.Uint64("starts", a.announced.Tip().Start.Number))
	an.logStoreError(an.Tracker.recordRollback())
}

// nextWakeup returns when Run must next wake up if no event occurs.
func (an *Announcer) nextWakeup(now time.Time) time.Time {
	next := now.Add(an.untilReview())
	if an.Tracker.isQuarantinePending() {
		return an.retryAt
	}
	for _, at := range []time.Time{an.checkpointAt.Add(an.CheckpointInterval), an.began.Add(an.RegisterTimeout)} {
		if at.After(now) && at.Before(next) {
			next = at
		}
	}
	for _, id := range an.ids {
		if m := an.members[id]; !m.inFlight && an.inFlight < maxAnnouncing && an.needsAnnouncement(id) && m.next.Before(next) {
			next = m.next
		}
	}
	return next
}

// retryDelay returns how long to wait after the given number of failures. Its jitter is derived from the
// arguments, so the order of replies cannot affect it.
func (an *Announcer) retryDelay(id kv.NodeID, failures int) time.Duration {
	limit := min(minRetryDelay<<min(failures, 10), maxRetryDelay)
	return limit - time.Duration(rand.NewPCG(an.salt^uint64(id), uint64(failures)).Uint64()%uint64(limit/2))
}
