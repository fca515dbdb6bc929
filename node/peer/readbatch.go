package peer

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// FetchAll implements [message.Replicas].
func (c *Client) FetchAll(ctx context.Context, to kv.NodeID, reqs message.FetchRequests, done func(message.FetchReplies, error)) {
	if to != c.self {
		sendAsync(ctx, c, to, methodFetchAll, reqs, decodeCallback(c, message.DecodeFetchReplies, done))
		return
	}
	deliver := traceLocalRead(ctx, c, methodFetchAll, done)
	all, blocked, err := fetchAllNow(c.local, reqs)
	if len(blocked) == 0 {
		deliver(all, err)
		return
	}
	c.running.Go(func() { deliver(all, fetchBlocked(c.local, reqs, blocked, all)) })
}

func (s *Server) handleFetchAll(req *transport.Request) {
	reqs, err := message.DecodeFetchRequests(req.Body)
	if err != nil {
		s.replyError(req, errNotApplied(err))
		return
	}
	all, blocked, err := fetchAllNow(s.Replica, reqs)
	if len(blocked) == 0 {
		replyMessage(s, req, all, err)
		return
	}
	s.runOnWorker(req, func() { replyMessage(s, req, all, fetchBlocked(s.Replica, reqs, blocked, all)) })
}

// fetchAllNow serves the fetches that do not block, and returns the indexes of the others.
func fetchAllNow(r Replica, reqs message.FetchRequests) (all message.FetchReplies, blocked []int, err error) {
	all = make(message.FetchReplies, len(reqs))
	for i := range reqs {
		var waits bool
		if all[i], waits, err = r.FetchNow(reqs[i].FetchRequest); waits {
			blocked = append(blocked, i)
		} else if err != nil {
			return nil, nil, err
		}
	}
	return all, blocked, nil
}

// maxConcurrentFetches limits the keys of one batch that wait for the disk at the same time.
const maxConcurrentFetches = 32

// fetchBlocked serves the fetches that fetchAllNow has left, concurrently, and puts their replies into all.
func fetchBlocked(r Replica, reqs message.FetchRequests, blocked []int, all message.FetchReplies) error {
	var running errgroup.Group
	running.SetLimit(maxConcurrentFetches)
	for _, i := range blocked {
		running.Go(func() (err error) {
			all[i], err = r.Fetch(reqs[i].FetchRequest)
			return err
		})
	}
	return running.Wait()
}

// ReadSettled implements [message.Matcher].
func (c *Client) ReadSettled(fence uint64, own kv.Slot) (r kv.Record, digest uint64, ok bool) {
	return c.local.ReadSettled(fence, own)
}

// Match implements [message.Matcher].
func (c *Client) Match(ctx context.Context, to kv.NodeID, req *message.MatchRequest, done func(message.MatchReply, error)) {
	sendAsync(ctx, c, to, methodMatch, req, decodeCallback(c, message.DecodeMatchReply, done))
}

func (s *Server) handleMatch(req *transport.Request) {
	var reply message.MatchReply
	m, err := message.DecodeMatchRequest(req.Body)
	if err == nil {
		reply, err = s.Replica.Match(m)
	}
	replyMessage(s, req, reply, err)
}
