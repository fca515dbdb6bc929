package link

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// ServeTimeout is enough for any request, including the wait for the sender's clock.
const ServeTimeout = kv.MaxAhead + time.Minute

// Serve serves a peer's call. id is the link to which the caller's token belongs. Any node accepts any key, and forwards it to
// the replicas. A request that is invalid in any part changes nothing. Serve may use the body after it has returned.
func (s *Service) Serve(ctx context.Context, id bucket.LinkID, name string, method Method, body []byte) ([]byte, error) {
	req, err := DecodeRequest(method, body)
	if err != nil {
		return nil, refuseRequest(err)
	}
	l, err := s.findActive(name, req.Link)
	if err != nil {
		return nil, err
	}
	if req.Link != id || req.To != s.cfg.View().Cluster() {
		return nil, &kv.Error{Code: kv.CodeNoAccess, Message: "the request is for another link or cluster: check the link's addresses"}
	}
	records, err := l.newFilter(0).checkRequest(req)
	if err != nil {
		return nil, refuseRequest(err)
	}
	var reply Reply
	if method == MethodHeartbeat {
		reply, err = l.receiveHeartbeat(ctx, req.Heartbeat)
	} else {
		reply, err = l.receiveBatch(ctx, req, records)
	}
	if err != nil {
		return nil, &kv.Error{Code: kv.CodeNotReady, Message: err.Error()}
	}
	return reply.Append(nil), nil
}

func refuseRequest(err error) error {
	return &kv.Error{Code: kv.CodeBadRequest, Outcome: kv.NotApplied, Message: "invalid request on a link: " + err.Error()}
}

func (l *sender) receiveBatch(ctx context.Context, req *Request, records []kv.Record) (reply Reply, err error) {
	// Only its own heartbeats reveal that a cluster was rolled back, and has thus lost what it acknowledges here.
	if err := l.checkHeartbeat(); err != nil {
		return reply, errors.New("the node's own heartbeats on this link fail: " + err.Error())
	}
	switch {
	case len(req.Parcels) > 0:
		return l.receiveRecords(ctx, req, records)
	case len(req.Values) > 0:
		p := l.planPoll(len(req.Values), func(i int) kv.Key { return req.Values[i].Key })
		l.runPoll(ctx, p, opStage, func(m *MemberRequest, i int) { m.values = append(m.values, req.Values[i]) })
		return p.buildReply(decideStore)
	}
	p := l.planPoll(len(req.Offers), func(i int) kv.Key { return req.Offers[i].Key })
	l.runPoll(ctx, p, opCompare, func(m *MemberRequest, i int) { m.offers = append(m.offers, req.Offers[i]) })
	return p.buildReply(decideOffer)
}

// decideOffer and decideStore acknowledge only what a majority holds. Otherwise the sender could garbage-collect a tombstone
// that a majority read in this cluster misses, and this cluster would send the deleted value back.
func decideOffer(b *ballot) Result {
	switch {
	case b.isMajority(b.holders): // rule majority-skip
		return Result{Outcome: Held}
	case b.isMajority(b.replied):
		return Result{Outcome: Differs, Ticket: b.ticket}
	}
	return Result{}
}

func decideStore(b *ballot) Result {
	if b.isMajority(b.holders) { // rule majority-store
		return Result{Outcome: Held}
	}
	return Result{}
}

// buildReply returns an error if this node reaches no other, so that the sender tries another address.
func (p *poll) buildReply(decide func(*ballot) Result) (reply Reply, err error) {
	for i := range p.ballots {
		reply.Results = append(reply.Results, decide(&p.ballots[i]))
	}
	if !slices.ContainsFunc(reply.Results, func(r Result) bool { return r.Outcome == Failed }) {
		return reply, nil
	}
	if reply.Failure = p.describeFailure(); p.reached <= 1 && len(p.asked) > 1 {
		err = errors.New(reply.Failure)
	}
	return reply, err
}

func (l *sender) receiveRecords(ctx context.Context, req *Request, records []kv.Record) (Reply, error) {
	var latest kv.HLC
	for i := range records {
		latest = max(latest, records[i].LatestStamp())
	}
	if err := l.service.awaitTimestamp(ctx, latest); err != nil {
		return Reply{}, err
	}
	p := l.planPoll(len(req.Parcels), func(i int) kv.Key { return req.Parcels[i].Key })
	for i := range records {
		records[i].NMax = uint8(p.n)
		req.Parcels[i].Record = kv.AppendRecord(nil, records[i])
	}
	values := make(map[kv.Key][]Value)
	for _, v := range req.Values {
		values[v.Key] = append(values[v.Key], v)
	}
	l.runPoll(ctx, p, opStore, func(m *MemberRequest, i int) {
		m.parcels, m.values = append(m.parcels, req.Parcels[i]), append(m.values, values[req.Parcels[i].Key]...)
	})
	reply, err := p.buildReply(decideStore)
	l.updateCounts(func(c *Counts) { c.Received += countHeld(reply.Results) })
	return reply, err
}

// awaitTimestamp waits until this node's clock has passed the latest timestamp of a batch. A delete below a majority may spare
// values with a later timestamp than its own. If a value arrived from the future, a client could read it and delete it, and it would stay.
func (s *Service) awaitTimestamp(ctx context.Context, latest kv.HLC) error {
	wait := latest.Time().Add(time.Millisecond).Sub(s.cfg.Clock.Time()) // rule clock-wait
	if wait > 0 && s.cfg.OnResume != nil {
		defer s.cfg.OnResume(s.clockWaits.Add(1))
	}
	return deadline.Sleep(ctx, wait)
}

func countHeld(results []Result) (n uint64) {
	for _, r := range results {
		if r.Outcome == Held {
			n++
		}
	}
	return n
}
