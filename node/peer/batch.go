package peer

import (
	"context"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// FetchAll implements [message.Replicas].
func (c *Client) FetchAll(
	ctx context.Context, to kv.NodeID, reqs message.FetchRequests, done func(message.FetchReplies, error),
) {
	c.noteRequest()
	if to == c.self {
		if got, waits, err := fetchAllNow(c.local, reqs); !waits {
			done(got, err)
			return
		}
		c.running.Go(func() { done(fetchAll(c.local, reqs)) })
		return
	}
	sendAsync(ctx, c, to, methodFetchAll, reqs, decodeCallback(c, message.DecodeFetchReplies, done))
}

// fetchAllNow is the non-blocking form of handleFetchAll. If any fetch would block, it returns waits and no
// replies.
func fetchAllNow(r Replica, reqs message.FetchRequests) (all []message.FetchReply, waits bool, err error) {
	all = make([]message.FetchReply, len(reqs))
	for i, req := range reqs {
		if all[i], waits, err = r.FetchNow(req.FetchRequest); waits || err != nil {
			return nil, waits, err
		}
	}
	return all, false, nil
}

func fetchAll(r Replica, reqs message.FetchRequests) (all []message.FetchReply, err error) {
	all = make([]message.FetchReply, len(reqs))
	for i, req := range reqs {
		if all[i], err = r.Fetch(req.FetchRequest); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func (s *Server) handleFetchAll(req *transport.Request) {
	reqs, err := message.DecodeFetchRequests(req.Body)
	if err != nil {
		s.replyError(req, errNotApplied(err))
		return
	}
	got, waits, err := fetchAllNow(s.Replica, reqs)
	if !waits {
		replyMessage(s, req, message.FetchReplies(got), err)
		return
	}
	s.runOnWorker(req, func() {
		got, err := fetchAll(s.Replica, reqs)
		replyMessage(s, req, message.FetchReplies(got), err)
	})
}
