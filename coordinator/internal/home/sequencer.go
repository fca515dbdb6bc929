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

// errDeposed says that the home has learned of a later home before it did anything.
var errDeposed = message.MarkNotRun(errors.New("another node has become the home of the key meanwhile"))

// Sequencer sends requests to the homes of their keys, and orders the requests for which this node is the home.
// It is safe for concurrent use.
type Sequencer struct {
	*write.Writer

	runner       Runner         // nil if this node runs no programs
	leaseManager *lease.Manager // for programs in buckets without homes
	homes        homeState
	ids          idSource
}

// NewSequencer returns a sequencer with its own reader and writer. runner may be nil.
func NewSequencer(pool *fanout.Pool, runner Runner) *Sequencer {
	process := pool.Random()
	s := &Sequencer{runner: runner, leaseManager: lease.NewManager(pool, process), ids: idSource{maker: process}}
	s.Writer = &write.Writer{Reader: read.NewReader(pool, s.readAtHome)}
	return s
}

// rivalsPrefix starts the error message of a home that was deposed during a request. It is part of the protocol:
// senders match it.
const rivalsPrefix = "several nodes take themselves for the home of the key"

var errRivals = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: rivalsPrefix + ": the network between them may be cut in part; try again",
}

// maxTerms bounds how many terms one request may start. Two nodes that both act as the home depose each other until one
// learns that it can reach the other.
const maxTerms = 5

// decision is one request at the home of its key. It implements [write.Home].
type decision struct {
	*Sequencer

	pl        quorum.Plan
	key       kv.Key // without an item
	exclusive bool   // the request holds the key's lock exclusively
	locks     heldLocks
	arrival   uint64 // the request's position among all that came to this home
	term      *term
	number    uint64 // the epoch of the term
	caughtUp  bool   // this node holds every acknowledged change of the key
	// seenLog is the log record as it was before the request read the key; nil if the request has read nothing yet.
	seenLog *kv.Record

	deposed bool // a replica has refused a write because it knows a later home
	large   bool // see [decision.markLarge]

	ownBytes int // the size of the key's own record, which every call of a catch-up carries
	// parent is the request on the group's key, if this is its view of another key of the group.
	parent *decision
}

// runAsHome locks a key, exclusively if alone is set, and calls do as the key's home. It calls do again after an error
// which says that nothing was done: once it has the exclusive lock, has taken over the group, or has begun a new term.
func (c *Sequencer) runAsHome(ctx context.Context, pl quorum.Plan, key kv.Key, alone bool, do func(*decision) error) error {
	d := &decision{Sequencer: c, pl: pl, key: key.Own(), exclusive: alone, arrival: c.homes.arrivals.Add(1)}
	for terms := 0; ; {
		shared := !d.exclusive
		err := d.runOnce(ctx, do)
		switch {
		case errors.Is(err, write.ErrNeedsLock) && shared:
			d.exclusive = true
		case !errors.Is(err, errDeposed) && !errors.Is(err, errTakeOver):
			return c.markBusy(err)
		case terms == maxTerms || ctx.Err() != nil:
			return errRivals
		case errors.Is(err, errTakeOver):
			if err := c.takeOverGroup(ctx, pl, key); err != nil {
				return err
			}
			terms++
		default:
			terms++
		}
	}
}

func (d *decision) runOnce(ctx context.Context, do func(*decision) error) (err error) {
	if d.locks, err = d.lock(ctx); err != nil {
		return err
	}
	defer func() {
		if d.homes.unlock(d.locks); d.large {
			d.large = false
			d.LargeSteps.Add(-1)
		}
	}()
	if d.DiskHangs() {
		return write.ErrSlowDisk
	}
	if err := d.joinTerm(ctx); err != nil {
		return err
	}
	d.number, d.seenLog = d.term.number, nil
	if err := d.compareLeaves(ctx); err != nil {
		return message.NotStarted(err)
	}
	d.awaitTurn()
	if !d.homes.isGroupCaughtUp(d.term, d.key) {
		return errTakeOver
	}
	d.caughtUp = d.homes.isCaughtUp(d.term, d.key)
	if d.exclusive { // otherwise the step that writes the record checks this
		if err := d.prepareKey(ctx); err != nil {
			return d.handleError(err)
		}
	}
	return d.handleError(do(d))
}

// joinTerm sets d.term to this node's term in the key's partition, and begins a term if there is none.
func (d *decision) joinTerm(ctx context.Context) (err error) {
	if d.term = d.homes.findTerm(d.pl.Partition, d.Local.HomeNumber(uint16(d.pl.Partition))); d.term != nil {
		return nil
	}
	if err := d.checkNoLargeStep(ctx); err != nil {
		return err
	}
	d.awaitTurn() // which request begins the term decides its number
	if d.term, err = d.homes.currentTerm(ctx, d.Sequencer, d.pl); err != nil {
		return message.NotStarted(err)
	}
	return nil
}

// awaitTurn lets a simulation order the requests that are woken at the same moment.
func (d *decision) awaitTurn() {
	if d.Turn != nil {
		d.Turn(d.arrival)
	}
}

// TryLock upgrades the request's lock to an exclusive one if no other request holds the key, and reports whether the
// lock is exclusive. That saves the first write of a key a second attempt. It fails if the term has ended, which a
// request that has just left may have caused.
func (d *decision) TryLock() bool {
	d.exclusive = d.exclusive || d.locks.own.tryUpgrade() && d.homes.findTerm(d.pl.Partition, d.number) != nil
	return d.exclusive
}

// prepareKey makes this node's store authoritative for a key that the request has locked exclusively. It catches up
// with the key. If the key's record is a log record with the pending writes of another home, it also takes that record
// over.
func (d *decision) prepareKey(ctx context.Context) error {
	own, err := d.readLocal(d.key)
	if err != nil || d.CheckCaughtUp(own) != nil {
		if _, err = d.catchUp(ctx); err == nil {
			own, err = d.readLocal(d.key)
		}
	}
	if err == nil && d.key == d.key.Log() && d.isForeign(own) && len(own.Pending()) > 0 {
		err = d.takeOver(ctx, own)
	}
	if err != nil {
		return err
	}
	if _, grouped := d.key.Group(); grouped && !d.caughtUp {
		d.homes.markCaughtUp(d.key, d.number) // requests for other keys of the group do not read this record first
	}
	d.caughtUp, d.seenLog = true, &own
	return nil
}

func (d *decision) readLocal(key kv.Key) (kv.Record, error) {
	r, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.Partition), Key: key})
	if err != nil {
		return r, message.NotStarted(err)
	}
	return r, nil
}

// CheckCaughtUp returns [write.ErrNeedsLock] if this node must first catch up with the key, whose own record is given.
// A home writes a key's own record only after it has caught up.
func (d *decision) CheckCaughtUp(own kv.Record) error {
	if !d.caughtUp && own.HomeNumber() != d.number {
		return write.ErrNeedsLock
	}
	return nil
}

// handleError returns the error to report for a request. It ends the term if err shows that there is a later home, or
// that this node no longer knows what a quorum holds.
func (d *decision) handleError(err error) error {
	if err == nil || errors.Is(err, write.ErrNeedsLock) || errors.Is(err, errTakeOver) {
		return err
	}
	if later, ok := errors.AsType[*message.StaleHomeError](err); ok && message.NotRun(err) {
		if err := d.Local.RaiseHome(d.Lifetime, uint16(d.pl.Partition), later.Number); err != nil {
			return message.NotStarted(err)
		}
		return errDeposed
	}
	if message.ConsequenceOf(err) != message.Harmless && !message.IsRefusal(err) {
		d.homes.endTerm(d.pl.Partition, d.number)
	}
	return d.blameRivals(err)
}

// blameRivals prefixes the error of a write with rivalsPrefix if a replica has refused the write because it knows a
// later home.
func (d *decision) blameRivals(err error) error {
	if e, ours := errors.AsType[*kv.Error](err); ours && d.deposed {
		told := *e
		told.Message = rivalsPrefix + ": " + e.Message
		return &told
	}
	return err
}

// readQuorum reads the key's record, and the items that under names, from a quorum. The replicas that reply refuse
// earlier homes from then on.
func (d *decision) readQuorum(ctx context.Context, under *message.Under) (read.Result, error) {
	found, err := d.Collect(ctx, d.pl, d.quorumRequest(under))
	if err != nil {
		return found, message.NotStarted(err)
	}
	d.homes.progress.Add(1)
	return found, nil
}

func (d *decision) quorumRequest(under *message.Under) read.Request {
	return read.Request{Key: d.key, Need: quorum.Quorum, Epoch: d.number, Under: under}
}

// confirmEpoch returns nil if the request's reads of this node's store were up to date: no repair has brought a foreign
// log record, and a quorum knows no later home.
func (d *decision) confirmEpoch(ctx context.Context) error {
	if err := d.checkOwnLog(); err != nil {
		return err
	}
	_, err := d.readQuorum(ctx, nil)
	return err
}

// checkOwnLog returns errTakeOver if another home has written the key's log record.
func (d *decision) checkOwnLog() error {
	if log, err := d.readLocal(d.key.Log()); err != nil {
		return err
	} else if d.isForeign(log) {
		return errTakeOver
	}
	return nil
}

// confirmUnchanged confirms the result of a request that has changed nothing, and then returns err, which is a refusal
// or nil.
func (d *decision) confirmUnchanged(ctx context.Context, err error) error {
	if !d.exclusive { // the result may depend on a write that no quorum has yet
		return write.ErrNeedsLock
	}
	if failed := d.confirmEpoch(ctx); failed != nil {
		return failed
	}
	return err
}

// Epoch implements [write.Term].
func (d *decision) Epoch() uint64 { return d.number }

// NextStep implements [write.Term].
func (d *decision) NextStep() uint64 { return d.term.nextStep() }

// ServedSince implements [write.Term].
func (d *decision) ServedSince(bucket string) time.Time {
	b, _ := d.term.bucketState(bucket)
	return b.since
}

// SilentFor implements [write.Term].
func (d *decision) SilentFor(id kv.WriteID) time.Duration { return d.homes.senders.silentFor(id) }

// NoteProgress implements [write.Term].
func (d *decision) NoteProgress() { d.homes.progress.Add(1) }

// NoteDeposed implements [write.Term].
func (d *decision) NoteDeposed() { d.deposed = true }

// HoldsLock implements [write.Home].
func (d *decision) HoldsLock() bool { return d.exclusive }

// decisionOf returns the decision under which this package has started a write.
func decisionOf(s *write.Replication) *decision {
	d, _ := s.Request.Home.(*decision) // there is no other implementation
	return d
}

// markLarge has the rest of the request count as progress. A large step computes for seconds between its rounds, and the
// next home would take as long.
func (d *decision) markLarge() {
	if root := d.root(); !root.large {
		root.large = true
		d.LargeSteps.Add(1)
	}
}

// root returns the request that d belongs to.
func (d *decision) root() *decision { return cmp.Or(d.parent, d) }
