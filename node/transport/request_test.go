package transport

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

// countingResponder counts the replies and refusals of a request.
type countingResponder struct{ replies, refusals int }

func (n *countingResponder) reply(*Request, []byte)               { n.replies++ }
func (n *countingResponder) refuse(*Request, refusalCode, string) { n.refusals++ }

func newTestRequest(parent context.Context, budget time.Duration) (*Request, *countingResponder) {
	via := new(countingResponder)
	req := newRequest(parent, time.Now(), time.Now().Add(budget), Peer{}, 1, nil)
	req.responder = via
	return req, via
}

func TestOnlyTheFirstAnswerCounts(t *testing.T) {
	req, via := newTestRequest(t.Context(), time.Hour)
	req.Refuse("no")
	req.Reply(nil)
	req.Refuse("no")
	if via.replies != 0 || via.refusals != 1 {
		t.Errorf("answers: %+v", *via)
	}
}

// A request's context ends on a reply, a refusal, a lost connection or the deadline.
func TestRequestContextEnds(t *testing.T) {
	for name, end := range map[string]func(req *Request, lose context.CancelFunc){
		"reply":      func(req *Request, _ context.CancelFunc) { req.Reply(nil) },
		"refusal":    func(req *Request, _ context.CancelFunc) { req.Refuse("") },
		"connection": func(_ *Request, lose context.CancelFunc) { lose() },
		"budget":     func(*Request, context.CancelFunc) { time.Sleep(time.Minute) },
	} {
		synctest.Test(t, func(t *testing.T) {
			parent, lose := context.WithCancel(t.Context())
			defer lose()
			req, _ := newTestRequest(parent, time.Minute)
			if err := req.ctx.Err(); err != nil {
				t.Errorf("%s: the context ended too early: %v", name, err)
			}
			end(req, lose)
			if err := req.ctx.Err(); err == nil {
				t.Errorf("%s: the context did not end", name)
			}
			<-req.ctx.Done()
		})
	}
}
