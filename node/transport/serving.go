package transport

import (
	"errors"
	"fmt"
	"sync"
)

// requestTable holds the incoming requests of one connection that have not been answered yet.
type requestTable struct {
	mu    sync.Mutex
	open  map[uint64]*Request
	bytes int // total size of the request bodies
}

// add registers a request, or returns full if that would exceed a limit. An id that is already being served
// is a protocol error.
func (s *requestTable) add(req *Request, maxOpen, maxBytes int) (full bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.open[req.id] != nil:
		return false, fmt.Errorf("%w: request %d twice", errFrameKind, req.id)
	case len(s.open) >= maxOpen || s.bytes+req.size > maxBytes:
		return true, nil
	}
	s.open[req.id] = req
	s.bytes += req.size
	return false, nil
}

func (s *requestTable) get(id uint64) *Request {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.open[id]
}

func (s *requestTable) remove(req *Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.open, req.id)
	s.bytes -= req.size
}

// handleRequestFrame handles a frame that the accepting side of a link receives.
func (t *TCP) handleRequestFrame(l *lane, f frame) error {
	switch f.kind {
	case kindPing:
		return nil
	case kindRequest:
		return t.serveRequest(l, f)
	case kindCancel:
		if req := l.requests.get(f.id); req != nil {
			req.ctx.End()
		}
		return nil
	default:
		return fmt.Errorf("%w: kind %d from a dialler", errFrameKind, f.kind)
	}
}

// serveRequest passes a request to the handler. It rejects the request without calling the handler if a limit
// is reached, or if the link or the transport is closing.
func (t *TCP) serveRequest(l *lane, f frame) error {
	req := newRequest(l.link.ctx, l.frames.arrived.Add(f.timeLeft()), l.link.remote, f.method, f.takeBody())
	req.id, req.responder = f.id, l
	full, err := l.requests.add(req, t.opts.MaxServing, t.opts.MaxQueued)
	switch {
	case err != nil:
		return err
	case full:
		t.count.busy.Add(1)
		l.sendRefusal(f.id, refusedBusy, "too many requests are being served")
		return nil
	case t.isClosing(l.link):
		req.Refuse(ErrClosed.Error())
		return nil
	}
	t.opts.Handler.Handle(&req.ctx, req)
	return nil
}

func (t *TCP) isClosing(k *link) bool { return t.ctx.Err() != nil || k.ctx.Err() != nil }

// reply sends the reply to a request that arrived on this lane. A large reply uses the bulk lane.
func (l *lane) reply(req *Request, body []byte) {
	l.requests.remove(req)
	if len(body) > l.link.limits.MaxBody {
		l.sendRefusal(req.id, refusedTooBig, "")
		return
	}
	_, err := l.link.laneFor(len(body), l).out.add(header{kind: kindReply, id: req.id}, body)
	if errors.Is(err, ErrQueueFull) {
		l.link.count.refused.Add(1)
		l.sendRefusal(req.id, refusedDropped, "")
	}
}

// refuse rejects a request that arrived on this lane.
func (l *lane) refuse(req *Request, r refusalCode, text string) {
	l.requests.remove(req)
	l.link.count.busy.Add(1)
	l.sendRefusal(req.id, r, text)
}

func (l *lane) sendRefusal(id uint64, r refusalCode, text string) {
	// if the link is closed, the caller needs no refusal
	_ = l.out.addControl(header{kind: kindRefuse, id: id}, appendRefusal(nil, r, text))
}
