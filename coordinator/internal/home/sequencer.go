package home

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/lease"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// errDeposed says that another node has taken over as the key's home (leader replica), and that the request
// has done nothing yet.
var errDeposed = message.MarkNotRun(errors.New("another node has become the home of the key meanwhile"))

// Sequencer sends each request to its key's home, the replica that orders the key's writes. It also executes
// the requests for which this node is the home. It is safe for concurrent use.
type Sequencer struct {
	*write.Writer

	runner       Runner         // runs scripts and commands; nil if this node runs none
	leaseManager *lease.Manager // locks keys for scripts in buckets that are not linearizable
	homes        homeState
	ids          idSource
}

// NewSequencer returns a sequencer with its own reader and writer. runner may be nil.
func NewSequencer(pool *fanout.Pool, runner Runner) *Sequencer {
	process := pool.Random()
	sq := &Sequencer{runner: runner, leaseManager: lease.NewManager(pool, process), ids: idSource{process: process}}
	sq.Writer = &write.Writer{Reader: read.NewReader(pool, sq.readAtHome)}
	return sq
}

// rivalsPrefix starts the error message of a home (leader replica) that another node deposed during a
// request. Senders match this text, so it must not change.
const rivalsPrefix = "several nodes take themselves for the home of the key"

var errRivals = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: rivalsPrefix + ": there may be a partial network partition; try again",
}

// maxTerms bounds how often one request may make this node the key's home (leader) again. Two nodes that both
// act as the home depose each other until one learns that it can reach the other.
const maxTerms = 5

// homeRequest is the state of one request at its key's home, the replica that orders the key's writes. It
// implements [write.Home].
type homeRequest struct {
	*Sequencer

	pl        quorum.Plan
	key       kv.Key // the key of the request; it never names a collection item
	exclusive bool   // the request holds the key's lock exclusively
	locks     heldLocks
	arrival   uint64 // the request's arrival number, which keeps the simulation deterministic
	term      *term
	epoch     uint64 // the number that identifies the leadership term
	caughtUp  bool   // this node holds every acknowledged change of the key
	// seenLog is the key's commit log record as it was before the request read the key. It is nil if the
	// request has read nothing yet.
	seenLog *kv.Record

	deposed  bool // a replica has refused a write because it knows a newer leader
	large    bool // the request is a large atomic change: see [homeRequest.markLarge]
	readsAll bool // reads that normally need a quorum need every replica: see [homeRequest.mergeReceipts]

	ownBytes int // size of the key's main record; scales the timeouts of calls that copy the key
	// parent is set if this value accesses one key on behalf of a multi-key script. It is the script's own
	// request, which has locked all those keys.
	parent *homeRequest
}

// runAsHome locks a key, and runs the callback with this node as the key's home (leader). If the callback
// fails without having done anything, runAsHome removes the cause and tries again: it takes the lock
// exclusively, recommits the log of an earlier home, or begins a new term of leadership.
func (sq *Sequencer) runAsHome(ctx context.Context, pl quorum.Plan, key kv.Key, exclusive bool, do func(*homeRequest) error) error {
	hr := &homeRequest{Sequencer: sq, pl: pl, key: key.Own(), exclusive: exclusive, arrival: sq.homes.arrivals.Add(1)}
	for terms := 0; ; {
		shared := !hr.exclusive
		err := hr.runOnce(ctx, do)
		switch {
		case errors.Is(err, write.ErrNeedsLock) && shared:
			hr.exclusive = true
		case !errors.Is(err, errDeposed) && !errors.Is(err, errTakeOver):
			return sq.markBusy(err)
		case terms == maxTerms || ctx.Err() != nil:
			return errRivals
		case errors.Is(err, errTakeOver):
			if err := sq.takeOverGroup(ctx, pl, key); err != nil {
				return err
			}
			terms++
		default:
			terms++
		}
	}
}

func (hr *homeRequest) runOnce(ctx context.Context, do func(*homeRequest) error) (err error) {
	if hr.locks, err = hr.lock(ctx); err != nil {
		return err
	}
	defer func() {
		if hr.homes.unlock(hr.locks); hr.large {
			hr.large = false
			hr.LargeSteps.Add(-1)
		}
	}()
	if hr.IsDiskHung() {
		return write.ErrSlowDisk
	}
	if err := hr.joinTerm(ctx); err != nil {
		return err
	}
	hr.epoch, hr.seenLog = hr.term.epoch, nil
	if err := hr.compareLeaves(ctx); err != nil {
		return message.NotStarted(err)
	}
	hr.noteResume()
	if !hr.isGroupCaughtUp() {
		return errTakeOver
	}
	hr.caughtUp = hr.isCaughtUp(hr.key)
	if hr.exclusive { // with only a shared lock, the check that the local copy is up to date is left to the write
		if err := hr.prepareKey(ctx); err != nil {
			return hr.handleError(err)
		}
	}
	return hr.handleError(do(hr))
}

// joinTerm sets hr.term to this node's current term as the home (leader) of the key's partition, and begins a
// term if there is none.
func (hr *homeRequest) joinTerm(ctx context.Context) (err error) {
	if hr.term = hr.homes.findTerm(hr.pl.Partition, hr.Local.HomeEpoch(uint16(hr.pl.Partition))); hr.term != nil {
		return nil
	}
	if err := hr.checkNoLargeStep(ctx); err != nil {
		return err
	}
	hr.noteResume() // the new epoch depends on which request goes first, so make that deterministic in the simulation
	if hr.term, err = hr.homes.currentTerm(ctx, hr.Sequencer, hr.pl); err != nil {
		return message.NotStarted(err)
	}
	return nil
}

// noteResume lets the simulation order the requests that are woken at the same instant.
func (hr *homeRequest) noteResume() {
	if hr.OnResume != nil {
		hr.OnResume(hr.arrival)
	}
}

// TryLock upgrades the request's lock to an exclusive one if no other request holds the key, and reports
// whether the lock is exclusive. This saves the first write of a key from restarting to get that lock.
// TryLock fails if this node is no longer the key's home (leader), because the lock's previous holder may
// just have given up the leadership.
func (hr *homeRequest) TryLock() bool {
	hr.exclusive = hr.exclusive || hr.locks.own.tryUpgrade() && hr.homes.findTerm(hr.pl.Partition, hr.epoch) != nil
	return hr.exclusive
}

// prepareKey brings this node's copy of a key up to date, by merging the key's records from a quorum. The
// request must have locked the key exclusively. If the key's record is a commit log with unapplied writes of
// an earlier leader, prepareKey also commits it again under this node's epoch.
func (hr *homeRequest) prepareKey(ctx context.Context) error {
	own, err := hr.readLocal(hr.key)
	if err != nil || hr.CheckCaughtUp(own) != nil {
		if _, err = hr.catchUp(ctx); err == nil {
			own, err = hr.readLocal(hr.key)
		}
	}
	if err == nil && hr.key == hr.key.Log() && hr.isForeign(own) && len(own.Pending()) > 0 {
		err = hr.takeOver(ctx, own)
	}
	if err != nil {
		return err
	}
	if _, grouped := hr.key.Group(); grouped && !hr.caughtUp {
		// remember this, because requests for other keys of the group need it and do not read this record
		hr.homes.markCaughtUp(hr.key, hr.epoch)
	}
	hr.caughtUp, hr.seenLog = true, &own
	return nil
}

func (hr *homeRequest) readLocal(key kv.Key) (kv.Record, error) {
	r, _, err := hr.Local.Read(kv.Slot{Partition: uint16(hr.pl.Partition), Key: key})
	if err != nil {
		return r, message.NotStarted(err)
	}
	return r, nil
}

// CheckCaughtUp returns [write.ErrNeedsLock] if this node must first merge the key from a quorum. The
// argument own is the key's main record. If this leader wrote that record in its current term, it has merged
// the key already.
func (hr *homeRequest) CheckCaughtUp(own kv.Record) error {
	if !hr.caughtUp && own.HomeNumber() != hr.epoch {
		return write.ErrNeedsLock
	}
	return nil
}

// handleError returns the error to report for a request. It ends this node's term as the home (leader) if err
// shows that there is a newer home, or that this node no longer knows what a quorum holds.
func (hr *homeRequest) handleError(err error) error {
	if err == nil || errors.Is(err, write.ErrNeedsLock) || errors.Is(err, errTakeOver) {
		return err
	}
	if later, ok := errors.AsType[*message.StaleHomeError](err); ok && message.NotRun(err) {
		if err := hr.Local.RaiseHomeEpoch(hr.Lifetime, uint16(hr.pl.Partition), later.Epoch); err != nil {
			return message.NotStarted(err)
		}
		return errDeposed
	}
	if message.ConsequenceOf(err) != message.Harmless && !message.IsRefusal(err) {
		hr.homes.endTerm(hr.pl.Partition, hr.epoch)
	}
	return hr.markRivalError(err)
}

// markRivalError prefixes the error of a write with rivalsPrefix if a replica has refused the write because
// it knows a newer leader of the key.
func (hr *homeRequest) markRivalError(err error) error {
	if e, isKV := errors.AsType[*kv.Error](err); isKV && hr.deposed {
		marked := *e
		marked.Message = rivalsPrefix + ": " + e.Message
		return &marked
	}
	return err
}

// readQuorum reads the key's record, and the collection items that query names, from a quorum. As in a Paxos
// prepare, the replicas that reply refuse leaders with earlier epochs from then on.
func (hr *homeRequest) readQuorum(ctx context.Context, query *message.ItemQuery) (read.Result, error) {
	found, err := hr.Collect(ctx, hr.pl, hr.quorumRequest(query))
	if err != nil {
		return found, message.NotStarted(err)
	}
	hr.homes.progress.Add(1)
	return found, nil
}

func (hr *homeRequest) quorumRequest(query *message.ItemQuery) read.Request {
	q := read.Request{Key: hr.key, Need: quorum.Quorum, Epoch: hr.epoch, ItemQuery: query}
	if hr.readsAll {
		q.Need = quorum.All
	}
	return q
}

// confirmEpoch returns nil if the request's reads of this node's store were up to date. That requires that a
// quorum knows no newer leader, and that no repair has delivered another leader's commit log record.
func (hr *homeRequest) confirmEpoch(ctx context.Context) error {
	if err := hr.checkOwnLog(); err != nil {
		return err
	}
	_, err := hr.readQuorum(ctx, nil)
	return err
}

// checkOwnLog returns errTakeOver if another home (leader replica) has written the key's commit log record.
func (hr *homeRequest) checkOwnLog() error {
	if log, err := hr.readLocal(hr.key.Log()); err != nil {
		return err
	} else if hr.isForeign(log) {
		return errTakeOver
	}
	return nil
}

// confirmUnchanged checks, for a request that has changed nothing, that this node was still the key's home
// (leader) when it computed the result. If so, it returns err, which is a refusal or nil.
func (hr *homeRequest) confirmUnchanged(ctx context.Context, err error) error {
	if !hr.exclusive { // the result may depend on a write that no quorum has yet
		return write.ErrNeedsLock
	}
	if failed := hr.confirmEpoch(ctx); failed != nil {
		return failed
	}
	return err
}

// Epoch implements [write.Term].
func (hr *homeRequest) Epoch() uint64 { return hr.epoch }

// NextStep implements [write.Term].
func (hr *homeRequest) NextStep() uint64 { return hr.term.nextStep() }

// ServedSince implements [write.Term].
func (hr *homeRequest) ServedSince(bucket string) time.Time {
	b, _ := hr.term.bucketState(bucket)
	return b.since
}

// SilentFor implements [write.Term].
func (hr *homeRequest) SilentFor(id kv.WriteID) time.Duration { return hr.homes.senders.silentFor(id) }

// NoteProgress implements [write.Term].
func (hr *homeRequest) NoteProgress() { hr.homes.progress.Add(1) }

// NoteDeposed implements [write.Term].
func (hr *homeRequest) NoteDeposed() { hr.deposed = true }

// HoldsLock implements [write.Home].
func (hr *homeRequest) HoldsLock() bool { return hr.exclusive }

// homeRequestOf returns the request for which this package has started the write rep.
func homeRequestOf(rep *write.Replication) *homeRequest {
	hr, _ := rep.Request.Home.(*homeRequest) // write.Home has no other implementation
	return hr
}

// markLarge marks the request as a large atomic change until it ends, so that this node reports progress and
// is not replaced as the key's home (leader). Such a change computes for seconds between its replication
// rounds, and the next home would take as long.
func (hr *homeRequest) markLarge() {
	if root := hr.rootRequest(); !root.large {
		root.large = true
		hr.LargeSteps.Add(1)
	}
}

// rootRequest returns the request that holds the locks: the multi-key request that hr is part of, or else hr
// itself.
func (hr *homeRequest) rootRequest() *homeRequest { return cmp.Or(hr.parent, hr) }
