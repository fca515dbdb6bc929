package standby

import (
	"context"
	"encoding/json"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/transport"
)

const (
	// method carries a request and its report, as JSON.
	method      transport.Method = 160
	callTimeout                  = 2 * time.Second
)

// WrapHandler serves the requests of standby nodes, and passes the others to next. A standby has no next handler.
func (s *Standby) WrapHandler(next transport.Handler) transport.Handler {
	return transport.HandlerFunc(func(ctx context.Context, req *transport.Request) {
		switch {
		case req.Method == method:
			s.serveRequest(req)
		case next != nil:
			next.Handle(ctx, req)
		default:
			req.Refuse("the node is a standby")
		}
	})
}

func (s *Standby) serveRequest(req *transport.Request) {
	reply := func(failure error) {
		own := s.buildReport()
		if failure != nil {
			own.Status.Problem = failure.Error()
		}
		body, err := json.Marshal(own)
		if err != nil {
			req.Refuse(err.Error())
			return
		}
		req.Reply(body)
	}
	var r request
	if err := json.Unmarshal(req.Body, &r); err != nil || r.Kind == "" || s.loader == nil {
		reply(err)
	} else if r.Kind == kindSearch {
		s.requestSearch()
		reply(nil)
	} else if err := s.submitVote(r.applyTo, reply); err != nil {
		reply(err)
	}
}

func (s *Standby) requestSearch() {
	s.searchesWanted.Add(1)
	notify.Set(s.wake)
}

// submitVote changes the vote in the store's commit order. Reports show the change only once it is durable.
func (s *Standby) submitVote(change func(vote) vote, done func(error)) error {
	var next vote
	apply := func(old []byte) ([]byte, error) {
		if len(old) > 0 {
			if err := json.Unmarshal(old, &next); err != nil {
				return nil, err
			}
		}
		next = change(next)
		return json.Marshal(next)
	}
	return s.cfg.Core.Store().SubmitMeta(metadataVote, apply, true, func(err error) {
		if err == nil {
			s.updateState(func(st *state) {
				if st.vote = next; next.Point != nil {
					st.stopReading()
					notify.Set(s.wake)
				}
			})
		}
		done(err)
	})
}

func (s *Standby) storeVote(ctx context.Context, change func(vote) vote) error {
	return storage.Wait(ctx, func(done func(error)) error { return s.submitVote(change, done) })
}

// callMembers sends a request to all members, including this node.
func (s *Standby) callMembers(ctx context.Context, r request) reports {
	members := s.cfg.Core.Views().Current().Members()
	all := make(reports, len(members))
	var calls sync.WaitGroup
	for i, m := range members {
		calls.Go(func() {
			reply, err := s.callMember(ctx, m.ID, r)
			if err != nil {
				reply = report{Status: NodeStatus{State: StateUnreachable, Problem: err.Error()}}
			}
			reply.id, reply.Status.Name = m.ID, m.Name
			all[i] = reply
		})
	}
	calls.Wait()
	return all
}

func (s *Standby) callMember(ctx context.Context, id kv.NodeID, r request) (reply report, err error) {
	ctx, cancel := context.WithTimeout(ctx, deadline.AddDistance(callTimeout, s.transport.RoundTrip(id)))
	defer cancel()
	if id == s.cfg.Core.ID() {
		if r.Kind == kindSearch {
			s.requestSearch()
		} else if r.Kind != "" {
			err = s.storeVote(ctx, r.applyTo)
		}
		return s.buildReport(), err
	}
	if !s.isAlive(id) && !s.transport.Connected(id) {
		return report{Status: NodeStatus{State: StateUnreachable}}, nil
	}
	body, err := json.Marshal(r)
	if err == nil {
		body, err = s.transport.Call(ctx, id, method, body)
	}
	if err == nil {
		err = json.Unmarshal(body, &reply)
	}
	return reply, err
}
