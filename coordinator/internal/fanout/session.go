package fanout

import (
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// Sessions gives the coordinator what it needs for the requests of sessions. Its methods must not block.
type Sessions interface {
	// CheckSupport returns an error if a node of the cluster cannot serve sessions.
	CheckSupport() error
	// ReadClock returns the time with which this node acknowledges the data that it holds now.
	ReadClock() (kv.HLC, error)
}

// checkSession returns an error if a request belongs to a session, but cannot run in one.
func (p *Pool) checkSession(o *message.Options) error {
	switch {
	case o.Session == nil:
		return nil
	case o.Sloppy:
		return message.BadRequest("sloppy=true is not allowed in a session, because fallback nodes form no majority: omit sloppy")
	}
	return p.Sessions.CheckSupport()
}

// AdoptSession advances the node's clock to the token of s, which may be nil. Later writes then carry the token in
// their timestamps, and a value that the session has seen expire stays expired.
func (p *Pool) AdoptSession(s *message.Session) error {
	if s == nil || p.Clock.Adopt(s.After) {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: fmt.Sprintf("the session has seen a timestamp that is %v ahead of this node's clock: check the clocks with "+
			"starling doctor, or start a new session", s.After.Time().Sub(p.Clock.Time()).Round(time.Second)),
	}
}

// AcknowledgeLocally raises the token of s, which may be nil, to this node's time.
func (p *Pool) AcknowledgeLocally(s *message.Session) error {
	if s == nil {
		return nil
	}
	now, err := p.Sessions.ReadClock()
	s.Raise(now)
	return err
}

// RaiseToClock raises the token of s, which may be nil, after a request to a home. At the home, the clock is then later
// than all the writes and expiries that the request has seen.
func (p *Pool) RaiseToClock(s *message.Session) {
	if s != nil {
		s.Raise(p.Clock.Now())
	}
}
