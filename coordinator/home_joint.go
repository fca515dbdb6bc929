package coordinator

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// This file has several edits go to their homes in one message for each. A home gives them all to
// its store before it waits for the first.

// ForwardRequests are several writes for the home of their keys.
type ForwardRequests []ForwardRequest

// ForwardReplies answer them, in their order.
type ForwardReplies []ForwardReply

// ForwardReply is what became of a write.
type ForwardReply struct {
	Done PutDone
	Err  error
}

// Append appends the encoding of all.
func (all ForwardRequests) Append(dst []byte) []byte { return appendEach(dst, all) }

// DecodeForwardRequests reads what [ForwardRequests.Append] writes.
func DecodeForwardRequests(b []byte) (ForwardRequests, error) {
	return readEach(b, DecodeForwardRequest)
}

// Append appends the encoding of all.
func (all ForwardReplies) Append(dst []byte) []byte { return appendEach(dst, all) }

// DecodeForwardReplies reads what [ForwardReplies.Append] writes.
func DecodeForwardReplies(b []byte) (ForwardReplies, error) { return readEach(b, decodeForwardReply) }

// Append appends the encoding of r.
func (r ForwardReply) Append(dst []byte) []byte {
	if r.Err != nil {
		return AppendError(append(dst, 1), r.Err)
	}
	return r.Done.Append(append(dst, 0))
}

func decodeForwardReply(b []byte) (r ForwardReply, err error) {
	rd := wire.NewReader(b)
	if rd.Bool() {
		r.Err = DecodeError(rd.Rest())
		return r, rd.Err()
	}
	r.Done, err = DecodePutDone(rd.Rest())
	return r, err
}

// editAtHomes is EditAll for keys that have homes.
func (c *Coordinator) editAtHomes(ctx context.Context, edits []Edit) ([]Edited, []error) {
	all, errs := make([]Edited, len(edits)), make([]error, len(edits))
	together, cancel := c.within(ctx, c.timeout(edits))
	defer cancel()
	groups := make(map[kv.NodeID]*homeGroup)
	var apart sync.WaitGroup
	for i := range edits {
		to, req, ok := c.forHome(&edits[i])
		if !ok {
			c.aside(&apart, func() { all[i], errs[i] = c.Edit(ctx, edits[i]) })
			continue
		}
		if groups[to] == nil {
			groups[to] = new(homeGroup)
		}
		groups[to].at, groups[to].reqs = append(groups[to].at, i), append(groups[to].reqs, req)
	}
	for to, g := range groups {
		c.aside(&apart, func() {
			replies := c.decideAllAt(together, to, g.reqs)
			for n, i := range g.at {
				all[i], errs[i] = c.concluded(together, &g.reqs[n], replies[n], edits[i])
			}
		})
	}
	apart.Wait()
	return all, errs
}

// homeGroup are the edits that go to one home.
type homeGroup struct {
	at   []int
	reqs ForwardRequests
}

// forHome returns the home of an edit, and what it is asked. ok is false if the edit is to go by
// itself.
func (c *Coordinator) forHome(e *Edit) (to kv.NodeID, req ForwardRequest, ok bool) {
	if e.check() != nil {
		return 0, req, false
	}
	put, b, err := c.admit(e.put())
	if err != nil || put.checkHome(&b, c.Defaults.N) != nil {
		return 0, req, false
	}
	pl, err := newPlan(c.Cluster.View(), put.Key, put.N)
	if err != nil {
		return 0, req, false
	}
	order := c.runOrder(pl)
	if len(order) == 0 || c.isShunned(pl) {
		return 0, req, false
	}
	if put.WriteID.IsZero() {
		put.WriteID = c.ids.next(c.Now())
	}
	trip := &Trip{Since: c.ids.since()}
	return order[0], ForwardRequest{Fence: pl.fence(), Put: put, Fresh: true, Widths: b.Widths, Clock: c.Clock.Now(), Trip: trip}, true
}

func (c *Coordinator) decideAllAt(ctx context.Context, to kv.NodeID, reqs ForwardRequests) ForwardReplies {
	if to == c.Self {
		return c.decideAll(ctx, reqs)
	}
	c.stats.forwards.Add(uint64(len(reqs)))
	replies, err := c.Replicas.ForwardAll(ctx, to, reqs)
	if err != nil || len(replies) != len(reqs) {
		replies = make(ForwardReplies, len(reqs))
		for i := range replies {
			replies[i].Err = err
		}
	}
	return replies
}

// concluded returns the answer to an edit. One that may still be done elsewhere is asked for again,
// by itself and under the same id.
func (c *Coordinator) concluded(ctx context.Context, req *ForwardRequest, r ForwardReply, e Edit) (Edited, error) {
	defer c.ids.end(req.Put.WriteID)
	if r.Err == nil || refuses(r.Err) {
		return c.settled(ctx, e, r.Done.edited(), truthful(r.Err, req.Put, 0))
	}
	p := req.Put
	p.again = consequenceOf(r.Err) != harmless
	done, err := c.Put(ctx, p)
	return c.settled(ctx, e, done.edited(), err)
}

// ForwardedAll decides about writes that another node has sent to this one, as the home of their
// keys.
func (c *Coordinator) ForwardedAll(ctx context.Context, reqs ForwardRequests) ForwardReplies {
	ctx, cancel := c.within(ctx, beforeDeadline(ctx))
	defer cancel()
	return c.decideAll(ctx, reqs)
}

// jointDecision is one of several writes at their home.
type jointDecision struct {
	*decision

	write *replication
	leave func()
}

func (c *Coordinator) decideAll(ctx context.Context, reqs ForwardRequests) ForwardReplies {
	begun, replies, writes := time.Now(), make(ForwardReplies, len(reqs)), make([]*jointDecision, len(reqs))
	for i := range reqs {
		writes[i] = c.beginHere(ctx, reqs[i])
	}
	var apart sync.WaitGroup
	for i, w := range writes {
		alone := w == nil
		if !alone {
			replies[i], alone = w.finish(ctx, begun)
		}
		if alone { // it takes more than to wait
			c.aside(&apart, func() { replies[i].Done, replies[i].Err = c.Forwarded(ctx, reqs[i]) })
		}
	}
	apart.Wait()
	return replies
}

// beginHere gives a write to the store, if this node is the home of the key and nothing is to be
// waited for before. Else it returns nil, and nothing was done.
func (c *Coordinator) beginHere(ctx context.Context, req ForwardRequest) *jointDecision {
	v := c.Cluster.View()
	pl, err := newPlan(v, req.Put.Key, req.Put.N)
	if err != nil || v.Digest() != req.Fence.Digest || !pl.owns(c.Self) || !c.allConnected(pl) {
		return nil
	}
	b, err := c.bucket(req.Put.Key)
	if err != nil || !b.Homed {
		return nil
	}
	d := &decision{Coordinator: c, pl: pl.across(req.Widths), key: req.Put.Key.Own()}
	if d.number = c.homes.present(pl.partition, c.Local.HomeNumber(uint16(pl.partition))); d.number == 0 {
		return nil
	}
	if !c.homes.learntGroup(d.key, d.number) {
		return nil
	}
	leave := c.homes.tryEnter(d.key)
	if leave == nil {
		return nil
	}
	d.knows = c.homes.learnt(pl.partition, d.key, d.number)
	c.Clock.Hear(req.Clock)
	w := &jointDecision{decision: d, leave: leave, write: &replication{Coordinator: c, ctx: ctx, in: req.atHome(d, &b)}}
	w.write.enter(&w.write.first, d.pl)
	if w.write.submit(d.pl) != nil {
		leave()
		return nil
	}
	return w
}

// finish waits for the write. If alone, nothing was done, and the write must go by itself.
func (w *jointDecision) finish(ctx context.Context, begun time.Time) (r ForwardReply, alone bool) {
	defer w.leave()
	w.write.waited = time.Since(begun)
	if err := w.write.awaitDot(); err != nil {
		return r, true
	}
	r.Done, r.Err = w.carry(ctx, w.pl, w.write)
	if r.Err == nil {
		_ = w.settle(w.write) // a quorum has it
	}
	r.Err = w.heard(r.Err)
	return r, false
}
