package coordinator

import (
	"cmp"
	"context"
	"sync"
	"time"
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

	plan    Plan    // of a look
	need    int     // owners that it has asked; 0: it goes alone
	replies []Reply // of these
	room    [2]Reply
	write   *Write
}

// batch is requests under way.
type batch struct {
	*Coordinator

	ctx       context.Context //nolint:containedctx // of all requests
	fetches   []*nodeFetch    // one for each node that looks ask
	unbatched sync.WaitGroup
}

// Batch answers up to 1024 new requests as [Coordinator.Look] and [Coordinator.Edit] do, all at once, within the
// longest of their timeouts.
func (c *Coordinator) Batch(ctx context.Context, all []*Request) {
	var timeout time.Duration
	for _, r := range all {
		timeout = max(timeout, cmp.Or(r.Look.Timeout, r.Edit.Timeout, c.Defaults.Timeout))
	}
	ctx, cancel := c.WithTimeout(ctx, min(timeout, MaxTimeout))
	defer cancel()
	b := &batch{Coordinator: c, ctx: ctx}
	for _, r := range all {
		if r.Changes && !b.beginEdit(r) || !r.Changes && !b.addLook(r, len(all)) { //nolint:contextcheck // no request waits for a probe
			b.runUnbatched(r)
		}
	}
	if len(b.fetches) > 0 {
		b.fetchAll()
	}
	for _, r := range all {
		if r.need > 0 && !b.answerLook(r) {
			b.runUnbatched(r)
		}
	}
	b.finishEdits(all)
	b.unbatched.Wait()
}

// runUnbatched has a request go its own way from the beginning.
func (b *batch) runUnbatched(r *Request) {
	b.SpawnOrRun(&b.unbatched, func() {
		if r.Changes {
			r.Edited, r.Err = b.Edit(b.ctx, r.Edit)
		} else {
			r.Looked, r.Err = b.Look(b.ctx, r.Look)
		}
	})
}

func (b *batch) beginEdit(r *Request) bool {
	if r.Edit.Validate() != nil || b.CheckItemSupport(b.ctx) != nil {
		return false
	}
	p, entry, err := b.Admit(r.Edit.ToPut())
	if err != nil || !entry.Homed || p.CheckHome(&entry, b.Defaults.N) != nil {
		return false
	}
	pl, err := NewPlan(b.Cluster.View(), p.Key, p.N)
	if err != nil {
		return false
	}
	r.write = b.BeginWrite(b.ctx, pl, p, entry.Widths)
	return true
}

func (b *batch) finishEdits(all []*Request) {
	alarm, late := b.AcquireTimer(HomeDelay(b.ctx)), false
	defer b.ReleaseTimer(alarm)
	for _, r := range all {
		if r.write == nil {
			continue
		}
		if done, ok := r.write.Peek(alarm.C, &late); ok && !mayEmptyKey(r.Edit, editedOf(done)) {
			b.answerEdit(r)
		} else {
			b.SpawnOrRun(&b.unbatched, func() { b.answerEdit(r) })
		}
	}
}

func (b *batch) answerEdit(r *Request) {
	done, err := r.write.Finish(b.ctx)
	r.Edited, r.Err = b.finishEdit(b.ctx, r.Edit, editedOf(done), err)
}
