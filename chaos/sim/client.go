package sim

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// client runs its operations one at a time. Apart from the requests to nodes, its code runs on the
// scheduler's goroutine.
type client struct {
	w      *world
	index  int
	ops    []plan.Op
	tokens map[int][]clientToken // context tokens received so far, by key, oldest first

	session kv.HLC // the latest session token
}

// clientToken is a context token (a signed version vector) that a client has received. The token must cover
// all writes in the set "must", and none outside the set "may".
type clientToken struct {
	text      string
	etag      uint64
	must, may check.IDSet
	floor     check.IDSet // writes that a read with this token must reflect
}

// attempt is the state of an operation while a client sends it to a node and, if necessary, retries it at
// others.
type attempt struct {
	client       *client
	op           *check.Operation
	process      *process
	tries        int
	mayBeApplied bool // an earlier try of this operation may have been applied
	sent         clientToken
	put          coordinator.Put
	session      kv.HLC      // the session token that all tries send
	conditions   *conditions // of the try in progress; nil if its availability is not checked
	isAbandoned  bool        // the client no longer waits for this try
	retry        *attempt    // what the client sent when it abandoned this try
}

// result is the reply to one attempt. The kind of the operation determines which field is set.
type result struct {
	read      coordinator.GetResult
	write     coordinator.PutResult
	query     coordinator.QueryResult
	procedure string // return value of a procedure (a function that runs atomically at one replica)
	err       error
}

var (
	errDown           = errors.New("connection refused")
	errConnectionLost = errors.New("connection lost")
	errNoToken        = errors.New("cannot delete: the client has no context token")
)

// earlyErrors occur before a request reaches a node's coordinator, so the request has certainly not been
// applied.
var earlyErrors = []error{
	errDown, errNoToken, vclock.ErrTokenExpired, vclock.ErrTokenForeign, vclock.ErrTokenForged, vclock.ErrTokenMalformed,
}

// scheduleNext schedules the client's next operation, or reports that the client is done.
func (c *client) scheduleNext() {
	if len(c.ops) == 0 {
		c.w.clientDone()
		return
	}
	o := c.ops[0]
	c.ops = c.ops[1:]
	a, sched := &attempt{client: c, op: c.w.history.Ops[o.ID]}, c.w.sched
	if o.Upload == 0 && o.Patience == 0 {
		c.scheduleAttempt(a, c.w.zero+o.At, o.Node)
		return
	}
	sched.Schedule(c.w.zero+o.At, fmt.Sprintf("upload of #%d", o.ID), func() {
		a.prepareRequest()
		c.scheduleAttempt(a, sched.Now()+o.Upload, o.Node)
		if o.Patience > 0 {
			sched.Schedule(sched.Now()+o.Patience, fmt.Sprintf("patience for #%d ends", o.ID), a.abandonFirstTry)
		}
	})
}

// abandonFirstTry retries the operation at the next node if its first try is still in progress. That try continues, and may even
// reach its node after the retry has been acknowledged.
func (a *attempt) abandonFirstTry() {
	if a.tries > 0 || a.op.End != 0 {
		return
	}
	w, retry := a.client.w, *a
	retry.tries, retry.mayBeApplied, retry.conditions = 1, true, nil
	a.isAbandoned, a.retry, a.op.StrayUntil = true, &retry, math.MaxInt
	w.activeClients++ // the run must also wait for the abandoned try
	a.client.scheduleAttempt(&retry, w.sched.Now(), (a.op.Node+1)%len(w.machines))
}

// overtakeRetry makes the client abandon its retry instead, if it accepts a first try that succeeds before that.
func (a *attempt) overtakeRetry(outcome check.Outcome) {
	if a.retry != nil && a.op.AwaitsFirst && outcome == check.OK && a.op.End == 0 {
		a.isAbandoned, a.retry.isAbandoned = false, true
	}
}

// isMarkedFirst reports whether the client tells the node that this try is not a retry.
func (a *attempt) isMarkedFirst() bool { return a.op.MarksFirstAttempt && a.tries == 0 }

// startSlots is the number of distinct offsets, 2 ns apart, that keep operations from starting at the same
// instant. They span about 2 microseconds.
const startSlots = 1024

// scheduleAttempt schedules an attempt at a node. It gives each operation a distinct start time, so that the
// timers of different operations never fire at the same instant.
func (c *client) scheduleAttempt(a *attempt, at time.Duration, node int) {
	at = max(at, c.w.sched.Now())
	at += 2*startSlots - at%(2*startSlots) + time.Duration(a.op.ID%startSlots)*2 + 1
	m := c.w.machines[node]
	if a.op.AtReplaced && m.replaced != nil {
		m = m.replaced
	}
	c.w.sched.Schedule(at, fmt.Sprintf("client %d #%d try %d at %s", c.index, a.op.ID, a.tries, m.name), func() {
		if until, ok := c.w.net.PausedUntil(m.id); ok {
			c.scheduleAttempt(a, until, node)
			return
		}
		a.send(m)
	})
}

// send starts the attempt's request at the machine m.
func (a *attempt) send(m *machine) {
	w, r := a.client.w, a.op
	if r.Begin == 0 {
		a.prepareRequest()
	}
	a.process = m.process
	if a.process == nil {
		a.finish(result{err: errDown})
		return
	}
	if r.Kind == plan.Delete && a.sent.text == "" && r.Condition != plan.Overwrite {
		a.finish(result{err: errNoToken})
		return
	}
	token, err := a.openToken()
	if err != nil {
		a.finish(result{err: err})
		return
	}
	a.process.attempts[a] = true
	r.IsRetried = r.IsRetried || (r.HasWriteID && !a.isMarkedFirst())
	r.CutOffAttempts++
	if w.plan.HasDevices && !r.AtReplaced {
		a.conditions = w.trackConditions(m, r.Op)
	}
	p, tries := a.process, a.tries
	run := a.buildRequest(token)
	ends := func(res result) {
		// Drop the result if the node has crashed meanwhile. The client has already received an error, and
		// the timing of a dead process's goroutines is not deterministic.
		if p.endpoint.IsDead() {
			return
		}
		w.sched.Post(fmt.Sprintf("end of #%d try %d", r.ID, tries), func(uint64) { a.deliverResult(m, p, res) })
	}
	w.requests.Go(func() { ends(run(p.Coordinator())) })
}

// deliverResult passes a node's reply to the client, as soon as the node is not paused.
func (a *attempt) deliverResult(m *machine, p *process, res result) {
	w := a.client.w
	w.sched.Schedule(w.net.DepartureTime(m.id, uint64(a.op.ID)), fmt.Sprintf("end of #%d try %d", a.op.ID, a.tries), func() {
		switch _, paused := w.net.PausedUntil(m.id); {
		case !p.attempts[a]: // drop the reply: the process has crashed, which ended this attempt with an error
		case paused:
			a.deliverResult(m, p, res)
		default:
			a.finish(res)
		}
	})
}

// prepareRequest begins an operation, and chooses its tokens, condition and write ID. It runs before the first try, so
// that all retries send the same request.
func (a *attempt) prepareRequest() {
	r, c := a.op, a.client
	r.Begin, r.BeginTime, a.session = c.w.history.NextSeq(), c.w.sched.Now(), c.session
	if held := c.tokens[r.Key]; len(held) > 0 {
		switch r.Context {
		case plan.LastContext:
			a.sent = held[len(held)-1]
		case plan.OldContext:
			a.sent = held[r.ID%len(held)]
		case plan.NoContext:
		}
	}
	r.Must, r.May, r.Floor = a.sent.must, a.sent.may, a.sent.floor
	r.ReplacesAll, r.HasContext = r.Condition != plan.Always, a.sent.text != ""
	a.put = coordinator.Put{
		Key: c.w.key(r.Key), Options: r.Options(), Tombstone: r.Kind == plan.Delete, Value: r.Value(), ContentType: "text/plain",
		Overwrite: r.Condition == plan.Overwrite, TTL: r.TTL,
	}
	if r.Kind == plan.Delete {
		a.put.Value, a.put.ContentType = nil, ""
	}
	switch r.Condition {
	case plan.IfMatch:
		a.put.Condition.IfMatch = []uint64{a.sent.etag}
	case plan.IfAbsent:
		a.put.Condition.IfAbsent = true
	case plan.Always, plan.Overwrite:
	}
	if r.HasWriteID {
		r.WriteID = r.NewWriteID(c.w.plan.Seed, time.Now().Add(r.ClockError))
		a.put.WriteID = r.WriteID
	}
}

// openToken decodes the client's context token with the keyring of the node that receives the request.
func (a *attempt) openToken() (vclock.Token, error) {
	if a.sent.text == "" {
		return vclock.Token{}, nil
	}
	key := a.client.w.key(a.op.Key)
	return a.process.tokens.Open(a.sent.text, key.Bucket, key.Name)
}

func (a *attempt) buildRequest(token vclock.Token) func(*coordinator.Coordinator) result {
	r := a.op
	if r.Kind.IsTyped() {
		return a.buildTypedRequest()
	}
	a.put.FirstAttempt = a.isMarkedFirst()
	if r.InSession {
		a.put.Session = &message.Session{After: a.session}
	}
	if r.Kind == plan.Expire {
		edit := coordinator.Mutation{Key: a.put.Key, Options: a.put.Options, WriteID: a.put.WriteID, FirstAttempt: a.put.FirstAttempt}
		return func(c *coordinator.Coordinator) (res result) {
			_, res.err = c.Expire(context.Background(), edit, r.TTL)
			return res
		}
	}
	if r.Kind == plan.Read {
		get := coordinator.Get{Key: a.put.Key, Options: a.put.Options, Floor: token.Floor, FloorReap: token.Reap}
		groupsReads := a.client.w.plan.GroupsReads
		return func(c *coordinator.Coordinator) (res result) {
			shared := coordinator.SharedGet{Get: get}
			if groupsReads {
				c.GetAll(context.Background(), []*coordinator.SharedGet{&shared}, func([]*coordinator.SharedGet) {})
			}
			if res.read = shared.Result; !shared.Done {
				res.read, res.err = c.Get(context.Background(), shared.Get)
			}
			return res
		}
	}
	put := a.put
	put.Token = token
	return func(c *coordinator.Coordinator) (res result) {
		res.write, res.err = c.Put(context.Background(), put)
		return res
	}
}

// finish handles the result of one try. It either retries at another node, or records the outcome and
// schedules the client's next operation.
func (a *attempt) finish(res result) {
	w, r := a.client.w, a.op
	p := a.process
	if p != nil {
		delete(p.attempts, a)
	}
	outcome, code := classifyResult(r.Op, res.err)
	c := a.conditions
	a.checkAvailability(code, res.err)
	if a.overtakeRetry(outcome); a.isAbandoned {
		if r.StrayUntil = 0; c != nil && !c.reachesAcknowledged(r) {
			r.StrayUntil = w.history.NextSeq()
		}
		w.clientDone()
		return
	}
	a.mayBeApplied = a.mayBeApplied || outcome == check.Unknown
	if r.Retry && outcome != check.OK && a.tries < 3 && res.err != errNoToken { //nolint:errorlint // never wrapped
		a.tries++
		a.client.scheduleAttempt(a, w.sched.Now()+50*time.Millisecond, (r.Node+a.tries)%len(w.machines))
		return
	}
	if outcome == check.Failed && a.mayBeApplied {
		outcome = check.Unknown
	}
	r.Outcome, r.Code, r.End, r.EndTime = outcome, code, w.history.NextSeq(), w.sched.Now()
	if outcome == check.OK {
		a.acceptResult(p, res)
	}
	w.sched.Tracef("#%d %s %s %v", r.ID, r.Outcome, r.Code, r.Result.List())
	w.opDone(r)
	a.client.scheduleNext()
}

// classifyResult returns the outcome and the error code of an operation that ended with err.
func classifyResult(o plan.Op, err error) (check.Outcome, kv.Code) {
	var e *kv.Error
	switch {
	case err == nil:
		return check.OK, ""
	case errors.Is(err, errConnectionLost):
		return check.Unknown, "lost"
	case errors.As(err, &e):
		if o.Kind == plan.Read || o.Kind == plan.Query || e.Outcome == kv.NotApplied {
			return check.Failed, e.Code
		}
		return check.Unknown, e.Code
	case slices.ContainsFunc(earlyErrors, func(r error) bool { return errors.Is(err, r) }):
		return check.Failed, "refused"
	}
	return check.Unknown, "other"
}

// acceptResult records and checks the reply to a successful operation.
func (a *attempt) acceptResult(p *process, res result) {
	if a.op.InSession {
		a.client.session = a.put.Session.Token()
	}
	switch k := a.op.Kind; {
	case k == plan.Expire:
		return
	case k.IsTyped():
		a.acceptTyped(res)
		return
	case k == plan.Read:
		a.acceptRead(p, res.read)
		return
	}
	a.acceptWrite(p, res.write)
}

func (a *attempt) acceptRead(p *process, got coordinator.GetResult) {
	w, r := a.client.w, a.op
	for _, v := range got.Values {
		if w.plan.Mix != nil && r.Key == w.plan.Mix.CounterKey {
			w.acceptCounter(r, v)
			continue
		}
		id, err := plan.IDOfValue(v.Data)
		if err != nil || id >= len(w.history.Ops) || w.history.Ops[id] == nil {
			w.violatef("set", "#%d returned a value that was never written: %.40q", r.ID, v.Data)
			continue
		}
		if r.Result.Has(id) {
			w.violatef("write id", "#%d returned the value of #%d twice", r.ID, id)
		}
		r.Result = r.Result.With(id)
		w.checkDot(r.Key, v.Dot, v.Value, fmt.Sprintf("read #%d", r.ID))
		if w.plan.Mix == nil { // in a mixed plan, other requests can change the expiry
			w.checkExpiry(r, w.history.Ops[id], v.Value)
		}
	}
	r.Deleted = got.Deleted
	must, may := w.history.TokenBounds(r.Key, r.Result, r.Deleted)
	a.keepToken(p, got.Token, clientToken{etag: got.ETag, must: must, may: may, floor: r.Result.Union(r.Floor)})
}

// checkExpiry checks that a read shows a value only before it expires, and that the value's expiry time is
// not earlier than its TTL requires.
func (w *world) checkExpiry(read, write *check.Operation, s kv.Sibling) {
	tolerance := w.plan.ExpiryTolerance() - plan.Tick
	began := w.sched.Start.Add(read.BeginTime - tolerance).UnixMilli()
	earliestExpiry := w.sched.Start.Add(write.BeginTime + write.TTL - tolerance).UnixMilli()
	switch {
	case (s.Expires != 0) != (write.TTL != 0), s.Expires != 0 && w.plan.Aging && s.Expires < earliestExpiry:
		w.violatef("expiry", "#%d shows #%d, which has a TTL of %v, with the wrong expiry time %d", read.ID, write.ID, write.TTL, s.Expires)
	case s.Expires != 0 && w.plan.Aging && s.Expires <= began:
		w.violatef("expiry", "#%d shows #%d, which had expired %d ms before", read.ID, write.ID, began-s.Expires)
	}
}

func (a *attempt) acceptWrite(p *process, done coordinator.PutResult) {
	w, r := a.client.w, a.op
	r.Acked, r.Fallbacks = parseAcks(done.Acked, done.Hinted)
	if nodes := slices.Compact(slices.Sorted(slices.Values(r.Acked))); len(nodes) < r.W {
		w.violatef("quorum", "#%d has w=%d, but was acknowledged only by %v", r.ID, r.W, nodes)
	}
	if zone, ok := w.plan.ZoneWithoutQuorum(r.Op, r.Acked); ok {
		w.violatef("quorum", "#%d has w=%v and was acknowledged by %v, which is not a majority of zone %s", r.ID, r.ZoneQuorum, r.Acked, zone)
	}
	w.addDot(r, done.Dot)
	if r.WriteID.IsZero() {
		r.WriteID = done.WriteID // the client sent no write ID, so record the one that the node generated
	}
	t := clientToken{etag: done.ETag, must: r.Must, may: r.May, floor: r.Floor.With(r.ID)}
	// If no other value remains after a write, the returned context token should cover that write. TTLs are
	// an exception: another value may have expired only after the token was computed. So in runs with TTLs,
	// look at the token instead of assuming.
	if leftNoSiblings(r, done) && (!w.plan.Aging || done.Token.Seen.Covers(done.Dot)) {
		// No values from other writes are left, so the returned context token covers this write. Tombstones
		// from earlier deletes may be left, and the token is allowed to cover those too.
		_, may := w.history.TokenBounds(r.Key, check.NewIDSet(r.ID), true)
		t.must, t.may = r.Must.With(r.ID), may.Union(r.May)
	}
	a.keepToken(p, done.Token, t)
}

// leftNoSiblings reports whether a write left the key without any values from other writes.
func leftNoSiblings(r *check.Operation, done coordinator.PutResult) bool {
	own := kv.ETag([]kv.Version{{Dot: done.Dot, Value: kv.Sibling{WriteID: done.WriteID}}})
	return done.Siblings == 0 || r.Kind == plan.Write && done.Siblings == 1 && done.ETag == own
}

func (a *attempt) keepToken(p *process, token vclock.Token, t clientToken) {
	key := a.client.w.key(a.op.Key)
	t.text = p.tokens.Seal(token, key.Bucket, key.Name)
	a.client.tokens[a.op.Key] = append(a.client.tokens[a.op.Key], t)
}

// parseAcks returns all nodes that acknowledged a write, and a map from the fallback nodes among them to the
// replicas that they replaced. Each entry of hinted has the form "fallback for replica".
func parseAcks(acked, hinted []string) (all []string, standIn map[string]string) {
	all, standIn = slices.Clone(acked), make(map[string]string)
	for _, s := range hinted {
		name, owner, _ := strings.Cut(s, " for ")
		all = append(all, name)
		standIn[name] = owner
	}
	return all, standIn
}
