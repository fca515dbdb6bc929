package peer

import (
	"context"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// FetchAll implements [coordinator.Replicas].
func (c *Client) FetchAll(
	ctx context.Context, to kv.NodeID, reqs coordinator.FetchRequests, done func(coordinator.FetchReplies, error),
) {
	c.noteAsked()
	if to == c.self {
		if got, waits, err := fetchAllNow(c.local, reqs); !waits {
			done(got, err)
			return
		}
		c.running.Go(func() { done(fetchAll(c.local, reqs)) })
		return
	}
	send(ctx, c, to, methodFetchAll, reqs, decoding(c, coordinator.DecodeFetchReplies, done))
}

// fetchAllNow is fetchAll, unless it returns waits: then something is to be waited for.
func fetchAllNow(r Replica, reqs coordinator.FetchRequests) (all []coordinator.FetchReply, waits bool, err error) {
	all = make([]coordinator.FetchReply, len(reqs))
	for i, req := range reqs {
		if all[i], waits, err = r.FetchNow(req.FetchRequest); waits || err != nil {
			return nil, waits, err
		}
	}
	return all, false, nil
}

func fetchAll(r Replica, reqs coordinator.FetchRequests) (all []coordinator.FetchReply, err error) {
	all = make([]coordinator.FetchReply, len(reqs))
	for i, req := range reqs {
		if all[i], err = r.Fetch(req.FetchRequest); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func (s *Server) fetchAll(req *transport.Request) {
	reqs, err := coordinator.DecodeFetchRequests(req.Body)
	if err != nil {
		s.refuse(req, notApplied(err))
		return
	}
	got, waits, err := fetchAllNow(s.Replica, reqs)
	if !waits {
		reply(s, req, coordinator.FetchReplies(got), err)
		return
	}
	s.besides(req, func() {
		got, err := fetchAll(s.Replica, reqs)
		reply(s, req, coordinator.FetchReplies(got), err)
	})
}
