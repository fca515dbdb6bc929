package peer

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// RequestRepair asks node to, which may be this node, to pull keys from node from, as [Client.Pull] does. A
// zero from means this node. At most 4096 keys are allowed.
//
// held reports for each key whether the target now durably stores everything that the source has. capacity is
// the number of keys that the target would accept next; if it is zero, the caller should wait for pause.
//
// If the target is busy, the error is a [*kv.Error] with [kv.CodeOverloaded] and a retry delay.
func (c *Client) Nudge(ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool) (
	held []bool, capacity int, pause time.Duration, err error,
) {
	if len(keys) == 0 || len(keys) > maxKeys {
		return nil, 0, 0, fmt.Errorf("a nudge for %d keys: 1 to %d can be named", len(keys), maxKeys)
	}
	req := RepairRequest{From: from, Keys: keys, Fallback: fallback}
	var reply RepairReply
	err = c.withAgreedView(func(f message.Fence) (err error) {
		req.Fence = f
		if to == c.self {
			reply, err = c.ServeRepair(ctx, c.self, req)
		} else {
			reply, err = sendViewOnceSync(c, to, f, func(f message.Fence) (RepairReply, error) {
				req.Fence = f
				return callDecoded(ctx, c, to, methodRepair, req, DecodeRepairReply)
			})
		}
		return err
	})
	if err == nil && len(reply.Held) != len(keys) {
		err = fmt.Errorf("node %v answered for %d of %d keys", to, len(reply.Held), len(keys))
	}
	if err != nil {
		return nil, 0, 0, err
	}
	return reply.Held, reply.Capacity, reply.Pause, nil
}

// ServeRepair pulls the keys named in another node's repair request. It rejects the request if too many
// repairs are already running, or if the local store accepts no records.
func (c *Client) ServeRepair(ctx context.Context, caller kv.NodeID, req RepairRequest) (RepairReply, error) {
	select {
	case c.repairSlots <- struct{}{}:
		defer func() {
			if len(req.Keys) > 1 {
				c.lastRepair.Store(time.Now().UnixNano())
			}
			<-c.repairSlots
		}()
	default:
		return RepairReply{}, errBusy("it pulls from others already")
	}
	v := c.views.View()
	from := cmp.Or(req.From, caller)
	switch {
	case v.Digest() != req.Fence.Digest:
		return RepairReply{}, &message.StaleViewError{View: v}
	case from == c.self && !req.Fallback:
		return RepairReply{}, errNotApplied(errSelfPull)
	case !c.isMember(from):
		return RepairReply{}, errNotApplied(fmt.Errorf("node %v, from which to pull, is not a member of the cluster", from))
	case c.merger.Capacity() == 0:
		return RepairReply{}, errFull()
	}
	held, err := c.Pull(ctx, from, req.Keys, req.Fallback)
	if err != nil {
		return RepairReply{}, err
	}
	reply := RepairReply{Held: held, Capacity: min(c.merger.Capacity(), maxKeys)}
	if c.storeBusy != nil && c.storeBusy() {
		reply.Capacity = 0
	}
	if reply.Capacity == 0 {
		reply.Pause = busyPause
	}
	return reply, nil
}

// LastRepair returns when this node last served a repair request for more than one key, which suggests that
// more requests will follow. Single keys do not count, because read repair sends those. It returns the Unix
// epoch if there has been no such request since the node started.
func (c *Client) LastNudged() time.Time { return time.Unix(0, c.lastRepair.Load()) }

// errBusy returns the error of a node that is briefly overloaded. The caller should retry soon.
func errBusy(why string) error {
	return &kv.Error{Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: busyPause, Message: "the node is busy: " + why}
}

// errFull returns the error of a node that accepts no records because its queue or disk is full, or because
// it has not registered with the cluster yet. These conditions last longer, so the retry delay is longer.
func errFull() error {
	return &kv.Error{
		Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: fullPause, Message: "the node takes no more records at the moment",
	}
}
