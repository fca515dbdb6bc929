package coordinator

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
)

// Two of three edits come to their home from another node. One of only a log record needs no goroutine there: the read loop of
// the connection submits the edit, and the acknowledgement that completes the quorum sends the answer. A goroutine takes
// over as soon as anything fails, is late, or needs a second round.

// unattended is an edit at its home for which no goroutine waits.
type unattended struct {
	decision

	req   ForwardRequest
	done  func(PutDone, error)
	ctx   deadline.Context
	write replication
	timer *time.Timer
	begun time.Time
	taken atomic.Bool // by the one who ends the edit
}

// ForwardedNow begins a write that another node has handed to this one, and does not wait: done is called once, on any
// goroutine. If ForwardedNow returns false, it has done nothing, and the write is for [Coordinator.Forwarded].
func (c *Coordinator) ForwardedNow(ctx context.Context, req ForwardRequest, done func(PutDone, error)) bool {
	if req.Trip == nil || len(req.Put.Ops) != 1 || req.Put.Ops[0].Item.Kind != 0 || req.Put.Key != req.Put.Key.Log() {
		return false
	}
	v := c.Cluster.View()
	pl, err := newPlan(v, req.Put.Key, req.Put.N)
	if err != nil || v.Digest() != req.Fence.Digest || !c.isFirstOwner(pl) || pl.check("w", req.Put.W) != nil {
		return false
	}
	b, err := c.bucket(req.Put.Key)
	if pl = pl.across(req.Widths); err != nil || !b.Homed || !c.allConnected(pl) {
		return false
	}
	u := &unattended{decision: decision{Coordinator: c, pl: pl, key: req.Put.Key.Own()}, req: req, done: done, begun: time.Now()}
	if !u.enterNow() {
		return false
	}
	c.Clock.Hear(req.Clock)
	u.ctx = deadline.Context{Parent: ctx, Also: c.base, At: u.begun.Add(beforeDeadline(ctx))}
	u.write = replication{Coordinator: c, ctx: &u.ctx, in: req.atHome(&u.decision, &b)}
	u.write.first.inbox.then = u.heardOf
	u.write.prepare(pl)
	u.timer = time.AfterFunc(patienceWithHome(ctx), func() { //nolint:contextcheck // attend uses u.ctx, a child of ctx
		if u.taken.CompareAndSwap(false, true) {
			u.attend()
		}
	})
	if err := u.write.submit(pl); err != nil {
		u.write.commit.end(err)
	}
	return true
}

// isFirstOwner reports whether this node is the home of the key while all owners are there.
func (c *Coordinator) isFirstOwner(pl plan) bool {
	owners := pl.view.Owners(pl.partition, pl.n)
	return len(owners) > 0 && owners[0] == c.Self && !pl.down(c.Self) && !c.shuns(c.Self)
}

// enterNow takes a place at the key, if this node is its home already and nothing is to be waited for.
func (u *unattended) enterNow() (ok bool) {
	if u.seats, ok = u.homes.tryEnter(u.key); !ok {
		return false
	}
	p := u.pl.partition
	if u.term = u.homes.present(p, u.Local.HomeNumber(uint16(p))); u.term == nil || !u.begin() {
		u.homes.exit(u.seats)
		return false
	}
	u.number, u.knows = u.term.number, u.homes.learnt(u.term, u.key)
	return true
}

// heardOf is called, on any goroutine, when enough owners may have answered or one has failed. It must not wait.
func (u *unattended) heardOf() {
	s := &u.write
	ended, err := s.commit.result()
	if !ended || !u.taken.CompareAndSwap(false, true) {
		return
	}
	u.timer.Stop()
	if err == nil && len(s.all) > 0 && s.countGood() {
		u.end(u.conclude(&u.ctx, s))
		return
	}
	u.crew.Do(u.attend)
}

// attend waits for the edit, as the goroutine of a request does.
func (u *unattended) attend() {
	u.write.waited = time.Since(u.begun)
	switch err := u.write.awaitDot(); {
	case err == nil:
		u.end(u.conclude(&u.ctx, &u.write))
	case errors.Is(err, errSlowDisk):
		u.end(PutDone{}, err)
	default: // nothing was done
		u.end(PutDone{}, errTurn)
	}
}

// end answers, or has the edit begin again if it has done nothing.
func (u *unattended) end(done PutDone, err error) {
	defer u.running.Done()
	err = u.heard(err)
	u.homes.exit(u.seats)
	u.ctx.End()
	if errors.Is(err, errTurn) || errors.Is(err, errDeposed) || errors.Is(err, errTakeOver) {
		u.done(u.Forwarded(u.ctx.Parent, u.req))
		return
	}
	u.done(done, truthful(err, u.req.Put, u.pl.answers(u.req.Put.W)))
}
