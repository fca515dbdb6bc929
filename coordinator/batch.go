package coordinator

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// One goroutine sends all requests of a batch before it waits for the first, so that the transport carries the
// edits in one write to each home, and the store there commits them in one round. A request that fails, is late or
// needs a second round goes on in a goroutine of its own.

// Request is a look or an edit of a batch, with its answer.
type Request struct {
	Changes bool // it is Edit, not Look
	Look    Look
	Edit    Edit

	Looked Looked
	Edited Edited
	Err    error

	plan    plan    // of a look
	need    int     // owners that it has asked; 0: it goes alone
	replies []reply // of these
	room    [2]reply
	write   *homeWrite
}

// batch is requests under way.
type batch struct {
	*Coordinator

	ctx     context.Context //nolint:containedctx // of all requests
	fetches []*fetches      // one for each node that looks ask
	apart   sync.WaitGroup
}

// Batch answers up to 1024 new requests as [Coordinator.Look] and [Coordinator.Edit] do, all at once, within the
// longest of their timeouts.
func (c *Coordinator) Batch(ctx context.Context, all []*Request) {
	var timeout time.Duration
	for _, r := range all {
		timeout = max(timeout, cmp.Or(r.Look.Timeout, r.Edit.Timeout, c.Defaults.Timeout))
	}
	ctx, cancel := c.within(ctx, min(timeout, MaxTimeout))
	defer cancel()
	b := &batch{Coordinator: c, ctx: ctx}
	for _, r := range all {
		if r.Changes && !b.beginEdit(r) || !r.Changes && !b.addLook(r, len(all)) { //nolint:contextcheck // no request waits for a probe
			b.alone(r)
		}
	}
	if len(b.fetches) > 0 {
		b.fetchAll()
	}
	for _, r := range all {
		if r.need > 0 && !b.answerLook(r) {
			b.alone(r)
		}
	}
	b.finishEdits(all)
	b.apart.Wait()
}

// alone has a request go its own way from the beginning.
func (b *batch) alone(r *Request) {
	b.aside(&b.apart, func() {
		if r.Changes {
			r.Edited, r.Err = b.Edit(b.ctx, r.Edit)
		} else {
			r.Looked, r.Err = b.Look(b.ctx, r.Look)
		}
	})
}

func (b *batch) beginEdit(r *Request) bool {
	if r.Edit.check() != nil || b.typed(b.ctx) != nil {
		return false
	}
	p, entry, err := b.admit(r.Edit.put())
	if err != nil || !entry.Homed || p.checkHome(&entry, b.Defaults.N) != nil {
		return false
	}
	pl, err := newPlan(b.Cluster.View(), p.Key, p.N)
	if err != nil {
		return false
	}
	w := b.newHomeWrite(p, entry.Widths)
	w.now = func(ctx context.Context, pl plan, id kv.WriteID, t Trip, done func(PutDone, error)) bool {
		return w.ForwardedNow(ctx, w.request(pl, id, t), done)
	}
	w.ahead, r.write = true, w
	w.begin(b.ctx, pl.across(entry.Widths))
	return true
}

func (b *batch) finishEdits(all []*Request) {
	alarm, late := b.timer(patienceWithHome(b.ctx)), false
	defer b.recycle(alarm)
	for _, r := range all {
		if r.write == nil {
			continue
		}
		ended, calls := false, r.write.calls
		if calls.open > 0 && (!late || len(calls.inbox) > 0) {
			select {
			case a := <-calls.inbox:
				calls.inbox <- a // for the errand
				ended = a.err == nil && !r.Edit.mayEmpty(a.got.edited()) && r.write.view == b.Cluster.View().Digest()
			case <-alarm.C:
				late = true
			}
		}
		if ended {
			b.answerEdit(r)
		} else {
			b.aside(&b.apart, func() { b.answerEdit(r) })
		}
	}
}

func (b *batch) answerEdit(r *Request) {
	done, err := r.write.finish(b.ctx)
	r.Edited, r.Err = b.settled(b.ctx, r.Edit, done.edited(), err)
}
