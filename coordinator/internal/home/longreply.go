package home

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// A procedure (a script or command) stores its reply with its changes, so that a retry at another replica can
// return it. Records have no room for a long reply, but losing one could lose data, such as a popped job.
//
// Only the node that started a request, its origin, ever retries it. So a replica deposits a long reply at the
// origin before it commits, and stores the short reference that the origin returns. If a retry returns that
// reference, the origin replaces it with the deposited reply.

// longReplyBytes is the size above which a reply is deposited. It is half of what a record can store, because
// a leaderless bucket stores the names of the changed items in the same space.
const longReplyBytes = kv.MaxAnswerBytes / 2

// originOf returns the node that keeps the long replies of p. It returns 0 if the caller has chosen the request's
// id, because the caller may then retry through another node, which could not resolve a reference.
func (sq *Sequencer) originOf(p *message.Procedure) kv.NodeID {
	if !p.ID.IsZero() {
		return 0
	}
	return sq.pool.Self
}

// ServeDeposit keeps a reply until this node has finished the request that it belongs to. It returns a
// reference that replicas can store in place of the reply.
func (sq *Sequencer) ServeDeposit(req message.DepositRequest) (reference []byte, err error) {
	return sq.ids.keepReply(req.ID, req.Reply)
}

// shortenReply returns the bytes to store for retries of the request id: the reply itself, or a reference to a
// copy at the node origin. After an error, the request's changes must not be stored.
func (sq *Sequencer) shortenReply(ctx context.Context, origin kv.NodeID, id kv.WriteID, reply []byte) (short []byte, err error) {
	if len(reply) <= longReplyBytes || origin == 0 {
		return reply, nil
	}
	// The key stays locked meanwhile. Give up on a hanging origin before other requests time out or fail over.
	ctx, cancel := sq.pool.WithTimeout(ctx, scaleTimeout(sq.pool.Defaults.Timeout/4, len(reply)))
	defer cancel()
	if req := (message.DepositRequest{ID: id, Reply: reply}); origin == sq.pool.Self {
		short, err = sq.ServeDeposit(req)
	} else {
		short, err = sq.pool.Replicas.Deposit(ctx, origin, req)
	}
	if err != nil {
		return nil, &kv.Error{
			Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "a replica could not send a long reply to the client's node (" + quorum.Describe(err) + "): try again",
		}
	}
	return short, nil
}

// prepareReplies returns the replies to store with the changes of a batch. If a long reply cannot be deposited,
// the error makes runAsHome repeat the batch without the requests from that reply's origin.
func (t *homeTxn) prepareReplies(ctx context.Context) (stored []kv.Reply, err error) {
	for i, reply := range t.txn.Replies {
		q := t.procedures[i]
		if q.ID.IsZero() || reply == nil {
			continue
		}
		if reply, err = t.sq.shortenReply(ctx, q.origin, q.ID, reply); err != nil {
			// A failover helps only if the origin cannot be reached from here. Otherwise it would depose a healthy leader.
			if !t.sq.pool.IsUnreachable(q.origin) {
				err = t.sq.markBusy(err)
			}
			for _, other := range t.procedures {
				if other.origin == q.origin {
					other.depositErr = err
				}
			}
			return nil, errDeposed
		}
		stored = append(stored, kv.Reply{ID: q.ID, Ticket: q.retry.GetTicket(), Data: reply})
	}
	return stored, nil
}
