package home

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/procedure"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// errDeposed says that another node has taken over as the key's leader, and that the request has done nothing
// yet.
var errDeposed = message.MarkNotRun(errors.New("another node has become the home of the key meanwhile"))

// Sequencer sends each request to its key's home, the replica that orders the key's writes. It also executes
// the requests for which this node is the home. It is safe for concurrent use.
type Sequencer struct {
	pool   *fanout.Pool
	reader Reader
	writer Writer

	runner procedure.Runner // runs scripts and commands; nil if this node runs none
	homes  homeState
	ids    idSource
	memory memoryBudget
}

// Reader is the part of [read.Reader] that a home uses. DESIGN.md lists the assumptions that these methods make.
type Reader interface {
	procedure.Reader

	Collect(ctx context.Context, p quorum.Plan, q read.Request) (read.Result, error)
	FetchValueFrom(ctx context.Context, p quorum.Plan, key kv.Key, v kv.Version, from read.Source) ([]byte, error)
	KindsOf(ctx context.Context, o message.Options, key kv.Key) (kinds []kv.ItemKind, err error)
	ObserveClocks(replies []read.Reply)
}

// Writer is the part of [write.Writer] that a home uses.
type Writer interface {
	Forward(ctx context.Context, pl quorum.Plan, to kv.NodeID, req *message.ForwardRequest, done func(message.PutResult, error))
	CheckReachable(ctx context.Context, pl quorum.Plan, p message.Put) error
	AllConnected(pl quorum.Plan) bool
	StartStep(ctx context.Context, pl quorum.Plan, in write.Step) (*write.HomeWrite, error)
	StartCopy(ctx context.Context, pl quorum.Plan, home write.Home, q read.Request, items []message.Item) (*write.HomeWrite, error)
	StartRound(ctx context.Context, pl quorum.Plan, home write.Home, round write.Round, o message.Options) (*write.HomeWrite, error)
	PrepareAsync(ctx context.Context, pl quorum.Plan, in write.Step, rep *write.HomeWrite, notify func())
}

// NewSequencer returns a sequencer that reaches replicas through pool. If runner is nil, it refuses scripts.
func NewSequencer(pool *fanout.Pool, reader Reader, writer Writer, runner procedure.Runner) *Sequencer {
	return &Sequencer{
		pool: pool, reader: reader, writer: writer, runner: runner, ids: idSource{process: pool.Random()},
		memory: newMemoryBudget(pool.HeapBytes),
	}
}

var errRivals = message.WithCause(message.ErrRivalHomes, &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "there may be a partial network partition; try again",
})

// maxTerms bounds how many times one request may make this node the key's leader. Without a bound, two nodes
// that cannot reach each other could keep taking the leadership from each other.
const maxTerms = 5

// homeRequest is the state of one request at its key's home, the replica that orders the key's writes. It
// implements [write.Home].
type homeRequest struct {
	sq *Sequencer

	pl         quorum.Plan
	key        kv.Key // the key of the request; it never names a collection item
	exclusive  bool   // the request holds the key's lock exclusively
	locksGroup bool   // the request holds the lock of the key's group exclusively too
	locks      heldLocks
	arrival    uint64 // position in the order of arrival; simulation tests use it to order requests reproducibly
	term       *term
	epoch      uint64 // the number that identifies the leadership term
	caughtUp   bool   // this node holds every acknowledged change of the key
	// seenLog is the key's replicated log as it was before the request read the key. It is nil if the request
	// has read nothing yet.
	seenLog *kv.Record
	expiry  expiryCheck
	facts   uniqueFacts

	deposed  bool // a replica has refused a write because it knows a newer leader
	large    bool // the request is a large atomic change: see [homeRequest.markLarge]
	readsAll bool // read all replicas instead of a quorum; set while searching for increments that were applied twice
	// readsAnyN makes quorum reads need every node that may store the key: see [homeRequest.readLeaderlessCopies].
	readsAnyN bool
	// journal is the ID of the journal that the request has read, and in which its own writes need no room.
	journal uint32

	ownBytes int // size of the key's main record; scales the timeouts of calls that copy the key
	// A script that uses several keys gets one homeRequest for each extra key. In those, parent points to the
	// script's original request, which holds the locks. Otherwise parent is nil.
	parent *homeRequest
}

// runAsHome locks a key, and calls do with this node as the key's home (leader). Some errors mean that do
// changed nothing, and can be called again. runAsHome then fixes the cause and retries: it takes the lock
// exclusively, finishes the previous leader's last commit, or becomes the leader again.
func (sq *Sequencer) runAsHome(ctx context.Context, pl quorum.Plan, key kv.Key, exclusive bool, do func(*homeRequest) error) error {
	hr := &homeRequest{sq: sq, pl: pl, key: key.Own(), exclusive: exclusive, arrival: sq.homes.arrivals.Add(1)}
	for terms := 0; ; {
		shared := !hr.exclusive
		err := hr.runOnce(ctx, do)
		switch {
		case errors.Is(err, errNeedsGroupLock) && !hr.locksGroup:
			hr.exclusive, hr.locksGroup = true, true
		case errors.Is(err, write.ErrNeedsLock) && shared:
			hr.exclusive = true
		case !errors.Is(err, errDeposed) && !errors.Is(err, errTakeOver):
			return sq.markBusy(err)
		case terms == maxTerms || ctx.Err() != nil:
			return errRivals
		case errors.Is(err, errNoCommit):
			if err := hr.commitLog(ctx); err != nil {
				return err
			}
			terms++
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
		if hr.sq.homes.unlock(hr.locks); hr.large {
			hr.large = false
			hr.sq.pool.LargeSteps.Add(-1)
		}
	}()
	if hr.sq.pool.IsDiskHung() {
		return write.ErrSlowDisk
	}
	if err := hr.joinTerm(ctx); err != nil {
		return err
	}
	hr.epoch, hr.seenLog, hr.facts = hr.term.epoch, nil, uniqueFacts{}
	if err := hr.compareLeaves(ctx); err != nil {
		return message.NotStarted(err)
	}
	hr.noteResume()
	if !hr.isGroupCaughtUp() {
		return errTakeOver
	}
	hr.caughtUp = hr.isCaughtUp(hr.key)
	// Update a stale local copy of the key from a quorum. That needs the exclusive lock. A write with a
	// shared lock checks the copy later, and restarts if it may be stale.
	if hr.exclusive {
		if err := hr.prepareKey(ctx); err != nil {
			return hr.handleError(err)
		}
	}
	return hr.handleError(do(hr))
}

// joinTerm sets hr.term to this node's current term as the leader of the key's partition, and begins a term
// if there is none.
func (hr *homeRequest) joinTerm(ctx context.Context) (err error) {
	if hr.term = hr.sq.resumeTerm(hr.pl.Partition); hr.term != nil {
		return nil
	}
	if err := hr.sq.checkInSync(hr.pl, hr.key); err != nil {
		return err
	}
	if hr.sq.homes.lagging.isAside(hr.pl.Partition) {
		return errCatchingUp
	}
	if err := hr.checkNoLargeStep(ctx); err != nil {
		return err
	}
	hr.noteResume() // lets simulation tests fix which of several waiting requests begins the term
	if hr.term, err = hr.sq.homes.currentTerm(ctx, hr.sq, hr.pl); err != nil {
		return message.NotStarted(err)
	}
	return nil
}

// noteResume calls the test hook OnResume after a wait. Simulation tests use it to run requests in a fixed
// order.
func (hr *homeRequest) noteResume() {
	if hr.sq.pool.OnResume != nil {
		hr.sq.pool.OnResume(hr.arrival)
	}
}

// TryLock tries to upgrade the request's shared lock on its key to an exclusive one, without waiting. It
// reports whether the lock is now exclusive. Success saves restarting the request, which the first write of a
// key would otherwise need.
//
// TryLock also fails if this node is no longer the key's leader. The lock's previous holder may have given up
// the leadership just before unlocking.
func (hr *homeRequest) TryLock() bool {
	hr.exclusive = hr.exclusive || hr.locks.own.tryUpgrade() && hr.sq.homes.findTerm(hr.pl.Partition, hr.epoch) != nil
	return hr.exclusive
}

// tryLockGroup is [homeRequest.TryLock] for the key and its whole group.
func (hr *homeRequest) tryLockGroup() bool {
	if !hr.locksGroup && hr.TryLock() {
		hr.locksGroup = hr.key == hr.key.Log() || hr.locks.group.tryUpgrade() && hr.sq.homes.findTerm(hr.pl.Partition, hr.epoch) != nil
	}
	return hr.locksGroup
}

// prepareKey brings this node's copy of a key up to date, by merging in the records of a quorum. If the key's
// record lists writes that an earlier leader left unfinished, prepareKey finishes them: see
// [homeRequest.takeOver]. The request must have locked the key exclusively.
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
		// Remember that this key is up to date. Requests for other keys of its group need to know that, and
		// cannot tell from this key's record, because they do not read it.
		hr.markCaughtUp()
	}
	hr.caughtUp, hr.seenLog = true, &own
	hr.noteExpiry(own)
	return nil
}

func (hr *homeRequest) readLocal(key kv.Key) (kv.Record, error) {
	r, _, err := hr.sq.pool.Local.Read(kv.Slot{Partition: uint16(hr.pl.Partition), Key: key})
	if err != nil {
		return r, message.NotStarted(err)
	}
	return r, nil
}

// CheckCaughtUp checks that the leader's copy of the key is up to date. If it may be stale, CheckCaughtUp
// returns [write.ErrNeedsLock], so that the request restarts and first reads a quorum. The argument is the
// key's main record. If this leader wrote that record in its current term, the copy is up to date.
func (hr *homeRequest) CheckCaughtUp(own kv.Record) error {
	if !hr.caughtUp && own.HomeNumber() != hr.epoch {
		return write.ErrNeedsLock
	}
	return nil
}

// handleError returns the error to report for a request. It ends this node's leadership if err shows that
// there is a newer leader, or if a write failed and may or may not have reached a quorum.
func (hr *homeRequest) handleError(err error) error {
	if err == nil || errors.Is(err, write.ErrNeedsLock) || errors.Is(err, errTakeOver) {
		return err
	}
	if later, ok := errors.AsType[*message.StaleHomeError](err); ok && message.NotRun(err) {
		if err := hr.sq.pool.Local.RaiseHomeEpoch(hr.sq.pool.Lifetime, uint16(hr.pl.Partition), later.Epoch); err != nil {
			return message.NotStarted(err)
		}
		return errDeposed
	}
	if message.ConsequenceOf(err) != message.Harmless && !message.IsRefusal(err) {
		hr.sq.homes.endTerm(hr.pl.Partition, hr.epoch)
	}
	return hr.markRivalError(err)
}

// markRivalError gives the error of a write the cause [message.ErrRivalHomes] if a replica has refused the write because
// it knows a newer leader of the key.
func (hr *homeRequest) markRivalError(err error) error {
	if e, isKV := errors.AsType[*kv.Error](err); isKV && hr.deposed {
		return message.WithCause(message.ErrRivalHomes, e)
	}
	return err
}

// readQuorum reads the key's record, and the collection items that query names, from a quorum. As in a Paxos
// prepare, the replicas that reply refuse leaders with earlier epochs from then on.
func (hr *homeRequest) readQuorum(ctx context.Context, query *message.ItemQuery) (read.Result, error) {
	found, err := hr.sq.reader.Collect(ctx, hr.pl, hr.quorumRequest(query))
	if err != nil {
		return found, message.NotStarted(err)
	}
	hr.sq.homes.progress.Add(1)
	return found, nil
}

func (hr *homeRequest) quorumRequest(query *message.ItemQuery) read.Request {
	q := read.Request{Key: hr.key, Need: quorum.Quorum, Epoch: hr.epoch, ItemQuery: query, AnyN: hr.readsAnyN}
	if hr.readsAll || hr.readsAnyN {
		q.Need = quorum.All
	}
	return q
}

// confirmEpoch checks that this node is still the key's leader, so that its local reads were up to date. It
// fails if a quorum knows a newer leader, or if the local replicated log is from another leader.
func (hr *homeRequest) confirmEpoch(ctx context.Context) error {
	if err := hr.checkOwnLog(); err != nil {
		return err
	}
	_, err := hr.readQuorum(ctx, nil)
	return err
}

// checkOwnLog returns errTakeOver if another leader has written the key's replicated log, or may have written one that
// undoes an expiry.
func (hr *homeRequest) checkOwnLog() error {
	log, err := hr.readLocal(hr.key.Log())
	if err != nil {
		return err
	} else if hr.isForeign(log) {
		return errTakeOver
	}
	return hr.checkExpiryFinal(log)
}

// confirmUnchanged finishes a request that wrote nothing, and whose result is err, possibly nil. That result
// came from local data alone, so it is valid only if this node is still the key's leader. confirmUnchanged
// returns err if a quorum confirms that, and otherwise a different error.
func (hr *homeRequest) confirmUnchanged(ctx context.Context, err error) error {
	if !hr.exclusive { // under a shared lock, the request may have read another request's uncommitted write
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
func (hr *homeRequest) SilentFor(id kv.WriteID) time.Duration {
	return hr.sq.homes.senders.silentFor(id)
}

// NoteProgress implements [write.Term].
func (hr *homeRequest) NoteProgress() { hr.sq.homes.progress.Add(1) }

// NoteDeposed implements [write.Term].
func (hr *homeRequest) NoteDeposed() { hr.deposed = true }

// HoldsLock implements [write.Home].
func (hr *homeRequest) HoldsLock() bool { return hr.exclusive }

// homeRequestOf returns the homeRequest that started the write rep.
func homeRequestOf(rep *write.HomeWrite) *homeRequest {
	hr, _ := rep.Step.Home.(*homeRequest) // safe: only *homeRequest implements write.Home
	return hr
}

// markLarge flags the request as a large atomic change, which may compute for seconds. While the request
// runs, this node keeps reporting progress, so that other nodes do not replace it as the key's leader. A
// failover would not help, because the new leader would need just as long.
func (hr *homeRequest) markLarge() {
	if root := hr.rootRequest(); !root.large {
		root.large = true
		hr.sq.pool.LargeSteps.Add(1)
	}
}

// rootRequest returns the request that holds the locks: the multi-key request that hr is part of, or else hr
// itself.
func (hr *homeRequest) rootRequest() *homeRequest { return cmp.Or(hr.parent, hr) }
