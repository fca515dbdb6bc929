package coordinator

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// candidate is a node that could coordinate a write: an owner, or a node that
// takes the place of one.
type candidate struct{ node, standInFor kv.NodeID }

// coordinators lists who may coordinate, best first: this node if it owns the
// key, then the other owners; where stand-ins are allowed, they come after the
// owners, in the place of the first.
func (c *Coordinator) coordinators(pl plan, p Put) []candidate {
	owners := slices.DeleteFunc(pl.owners(pl.n), pl.down)
	c.latencies.order(owners, c.here(pl.view).class)
	list := make([]candidate, 0, len(owners)+1)
	for _, id := range owners {
		list = append(list, candidate{node: id})
	}
	if !p.Sloppy {
		return list
	}
	counting, all := pl.tally(p.W), pl.owners(pl.n)
	for _, id := range selfFirst(pl.standIns(), c.Self) {
		i := slices.IndexFunc(all, func(owner kv.NodeID) bool { return counting.Counts(owner) && pl.takesPlace(p.W, id, owner) })
		if i >= 0 {
			list = append(list, candidate{node: id, standInFor: all[i]})
		}
	}
	return list
}

func selfFirst(ids []kv.NodeID, self kv.NodeID) []kv.NodeID {
	if i := slices.Index(ids, self); i > 0 {
		ids = slices.Concat([]kv.NodeID{self}, ids[:i], ids[i+1:])
	}
	return ids
}

type attempt = called[candidate, PutDone]

// routing lets one of the candidates coordinate a write. The next is tried when one has
// certainly done nothing, and also when one was lost on the way or is long silent: that is
// safe because every handed-on write carries a write id, under which two dots count as one
// write. An owner that was asked begins by itself, and alone.
type routing struct {
	*Coordinator
	put     Put // its write id stays the same over all attempts and views
	minted  bool
	list    []candidate
	calls   *asking[candidate, PutDone]
	tried   int
	refused []kv.Failure
	first   *kv.Error // the first refusal that was told in our own words
	alike   bool      // all so far had first's code, or were out of reach
	doubt   bool      // an attempt may have been applied, or may be yet
}

func (r *routing) run(ctx context.Context, pl plan) (PutDone, error) {
	r.doubt = r.doubt || r.open() > 0 // under an older view
	r.list, r.calls = nil, nil
	for pause := firstPause; ; pause *= 2 {
		done, err := r.pass(ctx, pl)
		if err == nil || !r.worthAnother(ctx, err, pause) {
			return done, err
		}
		if err := r.sleep(ctx, pause); err != nil {
			return done, err
		}
	}
}

// firstPause is how long a write waits before it asks again those who were all
// too busy for it; the pauses double. On one machine, or in one moment, the disks
// of all owners may stall, and a request has seconds.
const firstPause = 50 * time.Millisecond

// worthAnother reports whether all candidates refused because they are busy,
// none of them may have applied the write, and there is time for another pass.
func (r *routing) worthAnother(ctx context.Context, err error, pause time.Duration) bool {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Code != kv.CodeOverloaded || e.Outcome != kv.NotApplied || r.open() > 0 || r.doubt {
		return false
	}
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) > pause+lateAfter
}

// pass tries the candidates.
func (r *routing) pass(ctx context.Context, pl plan) (PutDone, error) {
	r.tried, r.refused, r.first, r.alike = 0, nil, nil, true
	if pl.owns(r.Self) && !pl.down(r.Self) { // it is the first candidate, and sends to all other owners itself
		done, err := r.here(ctx, pl)
		if err == nil {
			return done, nil
		}
		if err := r.judge(pl, attempt{from: candidate{node: r.Self}, err: err}); err != nil {
			return PutDone{}, err
		}
		r.tried = 1
	}
	if r.list == nil {
		r.list = r.coordinators(pl, r.put)
		r.calls = askAside[candidate, PutDone](r.Coordinator, len(r.list))
	}
	return r.others(ctx, pl)
}

// here lets this node coordinate, and waits for it.
func (r *routing) here(ctx context.Context, pl plan) (PutDone, error) {
	if !r.begin() {
		return PutDone{}, MarkNotRun(errClosed)
	}
	defer r.running.Done()
	return r.coordinate(ctx, pl, ForwardRequest{Put: r.put, Fresh: r.isFirst()})
}

// open is how many attempts have not ended, under the present view.
func (r *routing) open() int {
	if r.calls == nil {
		return 0
	}
	return r.calls.open
}

// isFirst reports whether no earlier attempt can have run under the write id.
func (r *routing) isFirst() bool { return r.minted && r.open() == 0 && !r.doubt }

// others tries the candidates that were not tried yet.
func (r *routing) others(ctx context.Context, pl plan) (PutDone, error) {
	patience := late(ctx)
	timer := r.timer(patience)
	defer r.recycle(timer)
	// An attempt ends with ctx, and then knows best what became of it.
	for r.next(ctx, pl); r.open() > 0; {
		select {
		case a := <-r.calls.inbox:
			r.calls.open--
			if a.err == nil {
				return a.got, nil
			}
			if err := r.judge(pl, a); err != nil {
				return PutDone{}, err
			}
			r.next(ctx, pl)
		case <-timer.C:
			if len(r.calls.inbox) == 0 && !r.put.WriteID.IsZero() {
				r.rescue(ctx, pl)
			}
			timer.Reset(patience)
		}
	}
	return PutDone{}, r.exhausted(ctx, pl)
}

// rescue tries the next candidate beside those that are long silent.
func (r *routing) rescue(ctx context.Context, pl plan) {
	before := r.tried
	r.next(ctx, pl)
	r.stats.rescues.Add(uint64(r.tried - before))
}

// next starts the attempt of the next candidate, if one is left.
func (r *routing) next(ctx context.Context, pl plan) {
	if r.tried == len(r.list) || ctx.Err() != nil {
		return
	}
	to := r.list[r.tried]
	if to.node != r.Self && r.put.WriteID.IsZero() {
		r.put.WriteID, r.minted = kv.NewWriteID(r.Now(), r.Random), true
	}
	req := ForwardRequest{Put: r.put, StandInFor: to.standInFor, Fresh: r.isFirst(), Widths: pl.widths}
	if len(r.put.Ops) > 0 {
		req.Clock = r.Clock.Now()
	}
	r.tried++
	if to.node != r.Self {
		r.forward(ctx, pl, to.node, &req, r.calls.expect(to))
		return
	}
	r.calls.ask(to, func() (PutDone, error) { return r.coordinate(ctx, pl, req) })
}

// forward hands a write to another node.
func (c *Coordinator) forward(ctx context.Context, pl plan, to kv.NodeID, req *ForwardRequest, done func(PutDone, error)) {
	c.stats.forwards.Add(1)
	sendOff(pl, func(f Fence, done func(PutDone, error)) {
		req.Fence = f
		c.Replicas.Forward(ctx, to, *req, done)
	}, done)
}

// judge returns the error that ends the routing, or nil if the next candidate
// may do better.
func (r *routing) judge(pl plan, a attempt) error {
	if stale := pl.newer(a.err); stale != nil {
		return stale
	}
	switch consequenceOf(a.err) {
	case final:
		return a.err
	case doubtful:
		r.doubt, r.alike = true, false
	case harmless:
		if e, ours := errors.AsType[*kv.Error](a.err); ours {
			r.alike = r.alike && (r.first == nil || r.first.Code == e.Code)
			r.first = cmp.Or(r.first, e)
		}
	}
	r.refused = append(r.refused, pl.failure(a.from.node, a.err))
	return nil
}

// exhausted is the error of a write that no candidate took. Where all that
// could be asked refused for the same reason, that is the answer.
func (r *routing) exhausted(ctx context.Context, pl plan) error {
	if r.alike && r.first != nil {
		return r.first
	}
	failed := r.refused
	for _, id := range pl.owners(pl.n) {
		if pl.down(id) {
			failed = append(failed, pl.failure(id, errTakenDown))
		}
	}
	e := &kv.Error{
		Code: unreachedCode(ctx), Outcome: kv.NotApplied, N: r.put.N, W: pl.answers(r.put.W), Failed: failed,
		RetryAfter: time.Second, Message: "no owner of the key took the write: " + names(failed),
	}
	if !r.put.Sloppy && len(pl.standIns()) > 0 {
		e.Message += "; sloppy=true lets other nodes stand in"
	}
	return e
}
