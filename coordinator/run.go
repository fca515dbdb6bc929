package coordinator

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// A program decides by what stands under a key what becomes of it: a script of a Redis
// client, or a command such as APPEND. It runs at an owner while no other program runs on
// the key anywhere, see lease.go, and changes the key in one edit or not at all.

// Program asks to run something on a key.
type Program struct {
	Options
	Key  kv.Key
	Body []byte // is for the [Runner] of the owner
	// ID names the program over all owners that are asked to run it. Zero: one alone is.
	ID kv.WriteID
}

// Runner runs programs at an owner of their key. It is safe for concurrent use.
type Runner interface {
	// Run does programs on the key, one after the other, and stores all changes together. It returns
	// the answers of those that it has done: at least of the first. It may be called again for the same
	// programs if its error matches [ErrChanged], and so has no effect but by t.
	Run(ctx context.Context, t *Turn, bodies [][]byte) (answers [][]byte, err error)
}

// RunRequest asks an owner to run a program.
type RunRequest struct {
	Fence   Fence
	Clock   kv.HLC // of who sends
	Program Program
	Trip    *Trip // nil: the sender is of the previous release
}

// ErrChanged says that a key is not any more what a program has seen: the program must run
// again.
var ErrChanged = errors.New("the key was changed while a program ran on it")

// maxRuns bounds how often a program runs again because others write its key meanwhile.
const maxRuns = 50

// Run has an owner of the key run a program, and returns the answer. All nodes ask the same
// owner first, where programs on a key take turns. The error is a [kv.Error].
func (c *Sequencer) Run(ctx context.Context, p Program) (answer []byte, err error) {
	if p.Sloppy {
		return nil, BadRequest("sloppy=true is for plain values: no other node can stand in for an owner here")
	}
	b, err := c.BucketOf(p.Key)
	if err != nil {
		return nil, err
	}
	if p.N != 0 { // it counts among the first n alone
		b.Widths = 0
	}
	if p.Options, err = c.ResolveOptions(p.Key, p.Options); err != nil {
		return nil, err
	}
	if err := c.CheckItemSupport(ctx); err != nil {
		return nil, err
	}
	e := &homeCall[[]byte]{Sequencer: c, id: p.ID, delay: OwnerDelay, home: b.Homed}
	if b.Homed {
		e.delay = HomeDelay
	}
	defer e.releaseID()
	e.send = func(ctx context.Context, pl Plan, to kv.NodeID, id kv.WriteID, t Trip, done func([]byte, error)) {
		p := p
		p.ID, p.R, p.W = id, pl.QuorumAtLeast(p.R), pl.QuorumAtLeast(p.W)
		c.sendProgram(ctx, pl, to, RunRequest{Clock: c.Clock.Now(), Program: p, Trip: &t}, done)
	}
	// A large step may take longer than the timeout. While the home is at one, the program is sent again under its id.
	for begun, again := time.Now(), true; again; {
		attempt, cancel := c.WithTimeout(ctx, p.Timeout)
		err = c.RunWithPlan(attempt, p.Key, p.N, func(pl Plan) error {
			answer, err = e.run(attempt, pl.WithWidths(b.Widths))
			return err
		})
		again = err != nil && b.Homed && attempt.Err() != nil && time.Since(begun) < MaxTimeout && c.homeHasLargeStep(ctx, p.Key)
		cancel()
	}
	return answer, c.CountFailure(FinishError(e.markInDoubt(err), Put{Options: p.Options, Key: p.Key}, 0))
}

// ProgramsPerKey returns how many programs on one key this node should have in flight. More make the home's batches
// larger. But the key's record must be able to keep the replies to those of all members, because any of them may be retried.
func (c *Sequencer) ProgramsPerKey() int {
	members := max(len(c.Cluster.View().Members()), 1)
	return min(max(kv.MaxAnswers/members, minProgramsPerKey), maxBatch)
}

// minProgramsPerKey keeps a queue fast in a large cluster, where few of the members use the same key at one time.
const minProgramsPerKey = 16

// QuorumAtLeast is c, or a quorum if c asks for less: each program must find what the last
// has stored.
func (p Plan) QuorumAtLeast(c Count) Count {
	if c.ByZone() || c.IsNumber() && c.number < Quorum.Of(p.N) {
		return Quorum
	}
	return c
}

func (c *Sequencer) sendProgram(ctx context.Context, pl Plan, to kv.NodeID, req RunRequest, done func([]byte, error)) {
	if to == c.Self {
		done(c.serveProgram(ctx, pl, req))
		return
	}
	CallAsync(pl, func(f Fence, done func([]byte, error)) {
		req.Fence = f
		c.Replicas.Run(ctx, to, req, done)
	}, func(answer []byte, err error) {
		if errors.Is(err, ErrOutdated) {
			err = OutdatedError(pl, to)
		}
		done(answer, err)
	})
}

func OutdatedError(pl Plan, id kv.NodeID) error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied,
		Message: "node " + pl.NodeName(id) + " runs a release that knows no scripts: upgrade it first",
	}
}

// Ran runs a program that another node has sent. It is never handed on.
func (c *Sequencer) Ran(ctx context.Context, req RunRequest) ([]byte, error) {
	if c.Lifetime.Err() != nil {
		return nil, ErrShuttingDown
	}
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return nil, &StaleViewError{View: v}
	}
	pl, err := NewPlan(v, req.Program.Key, req.Program.N)
	if err != nil {
		return nil, err
	}
	if !pl.Owns(c.Self) {
		return nil, ErrNotOwner
	}
	c.Clock.Hear(req.Clock)
	ctx, cancel := c.WithTimeout(ctx, ReplyTimeout(ctx))
	defer cancel()
	b, err := c.BucketOf(req.Program.Key)
	if err != nil {
		return nil, err
	}
	pl, to := pl.WithWidths(b.Widths), c.Self
	if b.Homed && req.Trip != nil {
		to = c.chooseHome(pl, req.Trip)
	}
	answer, err := callHome(ctx, c, to, func(done func([]byte, error)) { c.sendProgram(ctx, pl, to, req, done) })
	return answer, FinishError(err, Put{Options: req.Program.Options, Key: req.Program.Key}, 0)
}

func (c *Sequencer) serveProgram(ctx context.Context, pl Plan, req RunRequest) (answer []byte, err error) {
	p := req.Program
	if c.runner == nil {
		return nil, &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: "this node runs no programs"}
	}
	b, err := c.BucketOf(p.Key)
	if err != nil {
		return nil, err
	}
	if b.Homed {
		return c.queueProgram(ctx, pl, req, b)
	}
	err = c.leaseManager.WithLease(ctx, p.Key, func(ctx context.Context, l *Lease) error {
		t := &Turn{Sequencer: c, Options: p.Options, Key: p.Key, lease: l, id: p.ID, writeID: p.ID}
		for range maxRuns {
			answer, err = t.runOnce(ctx, p.Body)
			if !errors.Is(err, ErrChanged) {
				return t.classifyError(err)
			}
			t = t.newAttempt()
		}
		return &kv.Error{
			Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "other writes change the key all the time, nothing was written: let scripts alone change it, or no scripts",
		}
	})
	return answer, err
}

// Effect is what a program does outside the store, such as publishing messages. The home calls it once the program's
// outcome is final, and before the next program on the key runs, so it must not block. It then calls finish, once and
// without holding the key, and replies when that returns.
type Effect func() (finish func(context.Context))

// AtHome reports whether the programs run at the home of their key, and not under a lease.
func (t *Turn) AtHome() bool { return t.home != nil }

// Turn is the time in which one program alone runs on a key.
type Turn struct {
	*Sequencer
	Options
	Key kv.Key
	// Acked is how many owners had what [Turn.Edit] has stored when it returned.
	Acked int
	// Answers are what the programs answer: set them before [Turn.Edit], which keeps them with the
	// changes. The answer of a program that has changed nothing may be nil, unless [Turn.IsRetry] holds for it.
	Answers [][]byte
	// Effects are what the programs do outside the store, in the order of Answers; nil for a program without any. They
	// are carried out only if [Turn.AtHome] holds.
	Effects []Effect

	home       *decision // nil: programs run under leases
	entry      bucket.Entry
	programs   []*queuedProgram
	unverified []unverifiedKey // keys of the group: see [Turn.verifyKeys]

	lease   *Lease
	id      kv.WriteID // of the program; zero: nobody else is asked to run it
	writeID kv.WriteID // of its changes: the same, unless these were taken back once
	first   *Looked    // of [Turn.runOnce], for the first [Turn.Open]

	writes bool      // [Turn.Edit] was called
	opened []ItemSum // of all kinds, when the program began
	named  []Item    // that it has asked for; before [Turn.Open]: that it had when it last ran
}

// classifyError returns the error of a program with what it means for the key: before it has begun
// to write, nothing has happened.
func (t *Turn) classifyError(err error) error {
	if err == nil || t.writes {
		return err
	}
	if _, ours := errors.AsType[*kv.Error](err); ours {
		return WithOutcome(err, kv.NotApplied)
	}
	e := &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: "the program failed, nothing was written: " + err.Error()}
	if errors.Is(err, context.DeadlineExceeded) {
		e.Code, e.Message = kv.CodeTimeout, "the program did not end in time, nothing was written"
	}
	return e
}

// runOnce has the program run, unless it has: then its answer is known.
func (t *Turn) runOnce(ctx context.Context, body []byte) (answer []byte, err error) {
	if !t.id.IsZero() {
		got, err := t.readKey(ctx)
		if err != nil {
			return nil, err
		}
		if kept := got.Items[len(got.Items)-1]; kept.There {
			return t.repeatFromReceipt(ctx, kept)
		}
		t.first = &got
	}
	answers, err := t.runner.Run(ctx, t, [][]byte{body})
	if err != nil {
		return nil, err
	}
	return answers[0], nil
}

// newAttempt is the turn of a program that must run again.
func (t *Turn) newAttempt() *Turn {
	return &Turn{Sequencer: t.Sequencer, Options: t.Options, Key: t.Key, lease: t.lease, id: t.id, writeID: t.writeID, named: t.named}
}

// readKey is the first look of a program.
func (t *Turn) readKey(ctx context.Context) (Looked, error) {
	l := Look{Options: t.Options, Key: t.Key, Items: t.named, Counts: ItemKinds, WithRecords: true}
	if !t.id.IsZero() && t.home == nil {
		l.Items = append(slices.Clip(t.named), receiptOf(t.Key, t.id))
	}
	return t.Sequencer.Look(ctx, l)
}

// Opened is a key as a program finds it.
type Opened struct {
	Own   kv.Record
	Kinds []kv.ItemKind // of which there are items
	// Items are those that the program had named when it last ran.
	Items map[Item]kv.Record
	TTL   time.Duration // after which a key of the bucket ends; 0: never
	Home  bool          // nobody else writes the key
}

// Open returns the key. Like all records of a [Turn], its own has the value in it, however large.
func (t *Turn) Open(ctx context.Context) (o Opened, err error) {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	b, err := t.BucketOf(t.Key)
	if err != nil {
		return o, err
	}
	got := t.first
	if t.first = nil; got == nil {
		l, err := t.readKey(ctx)
		if err != nil {
			return o, err
		}
		got = &l
	}
	t.opened = got.Sums
	o = Opened{Own: *got.Own.Record, TTL: b.TTL, Home: t.home != nil, Items: make(map[Item]kv.Record, len(t.named))}
	for i, at := range t.named {
		o.Items[at] = *got.Items[i].Record
	}
	o.Kinds, err = t.ListKinds(ctx, Look{Options: t.Options, Key: t.Key}, got.Counts)
	return o, err
}

// renewDeadline gives each call of a large program a timeout of its own. Otherwise the program might never get as far as
// its step on a busy node, however often it is sent.
func (t *Turn) renewDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if t.home == nil || !t.home.root().large {
		return ctx, func() {}
	}
	return t.WithTimeout(t.Lifetime, t.Defaults.Timeout)
}

// Look is [Coordinator.Look] at the key.
func (t *Turn) Look(ctx context.Context, l Look) (Looked, error) {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	l.Options, l.Key = t.Options, t.Key
	return t.Sequencer.Look(ctx, l)
}

// Items returns the records of items.
func (t *Turn) Items(ctx context.Context, items []Item) ([]kv.Record, error) {
	if records, ok := t.home.readItems(items); ok {
		return records, nil
	}
	got, err := t.Look(ctx, Look{Items: items, WithRecords: true})
	return recordsOf(got.Items), err
}

// Range returns the beginning of a range.
func (t *Turn) Range(ctx context.Context, r Range) (p Page, err error) {
	got, err := t.Look(ctx, Look{Ranges: []Range{r}, WithRecords: true})
	if err != nil {
		return p, err
	}
	shelf := got.Pages[0]
	if t.home != nil && len(shelf.Items) == MaxRange && r.From != "" {
		t.home.markLarge()
	}
	for i := range shelf.Items {
		p.Names = append(p.Names, shelf.Items[i].Name)
	}
	p.Records, p.More = recordsOf(shelf.Items), shelf.Next != ""
	return p, nil
}

func recordsOf(all []Shown) []kv.Record {
	records := make([]kv.Record, len(all))
	for i := range all {
		records[i] = *all[i].Record
	}
	return records
}

// ByScore is [Coordinator.ByScore] for the key.
func (t *Turn) ByScore(ctx context.Context, q kv.Scores) (found []Scored, more bool, err error) {
	if t.home != nil && q.Limit == MaxRange && q.After != nil {
		t.home.markLarge()
	}
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	return t.Sequencer.ByScore(ctx, ByScore{Options: t.Options, Scores: q, Key: t.Key})
}

// CountScores is [Coordinator.CountScores] for the key.
func (t *Turn) CountScores(ctx context.Context, q kv.Scores) (uint64, error) {
	return t.Sequencer.CountScores(ctx, ByScore{Options: t.Options, Scores: q, Key: t.Key})
}

// Count is [Coordinator.Count] for the key.
func (t *Turn) Count(ctx context.Context, kind kv.ItemKind) (uint64, error) {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	return t.Sequencer.Count(ctx, t.Options, t.Key, kind)
}

// Edit changes the key in one step, if what the program has seen is still so: else the
// error matches [ErrChanged]. It may be called once.
func (t *Turn) Edit(ctx context.Context, ops []Op, seen Seen) error {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	if err := t.checkStorable(ctx, ops); err != nil {
		return err
	}
	t.writes = true
	if t.home != nil {
		return t.editAtHome(ctx, ops, seen.Ends)
	}
	t.rememberItems(ops, &seen)
	if err := (Edit{Options: t.Options, Key: t.Key, Ops: ops}).Validate(); err != nil {
		return err
	}
	b, err := t.BucketOf(t.Key)
	if err != nil {
		return err
	}
	if !t.id.IsZero() {
		ops, seen.Stamps = t.withReceipt(ops), append(slices.Clip(seen.Stamps), 0)
	}
	p, err := Put{Options: t.Options, Key: t.Key, Ops: ops, Seen: &seen, OpenedSums: t.opened}.ApplyBucket(&b)
	if err != nil {
		return err
	}
	err = t.storeUnderLease(ctx, b, p)
	if t.wasWithdrawn(err) {
		return ErrChanged
	}
	if err != nil || t.lease.TimeLeft(time.Now()) > 0 && t.lease.ValidUnder(t.Cluster.View()) {
		return err
	}
	return &kv.Error{
		Code: kv.CodeTimeout, Outcome: kv.Unknown,
		Message: "the owners stored the change later than they keep other programs off the key: read it to see what holds",
	}
}

// wasWithdrawn reports whether err says that the program's exclusive value met a rival and was withdrawn. Records remember
// the write id of that value, so the next run needs a new one.
func (t *Turn) wasWithdrawn(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.NotApplied {
		return false
	}
	if !t.writeID.IsZero() {
		t.writeID = kv.NewWriteID(t.Now(), t.Random)
	}
	return true
}

// storeUnderLease has the owners store an edit.
func (t *Turn) storeUnderLease(ctx context.Context, b bucket.Entry, p Put) error {
	p.R, p.WriteID = Quorum, t.writeID
	return t.RunWithPlan(ctx, t.Key, t.N, func(pl Plan) error {
		if !pl.Owns(t.Self) {
			return ErrNotOwner
		}
		done, err := t.Coordinate(ctx, pl.WithWidths(b.Widths), ForwardRequest{Put: p, Fresh: true})
		t.Acked = len(done.Acked)
		return err
	})
}
