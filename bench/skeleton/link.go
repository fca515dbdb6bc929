package skeleton

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"sync"

	"golang.org/x/sync/errgroup"
)

// readBuffer is the size of a link's read buffer, and thus of the largest frame.
const readBuffer = 64 << 10

// link is a connection between two nodes. The dialing node sends requests, and the other one replies.
type link struct {
	conn   net.Conn
	frames queue[byte]
}

// newLink starts the goroutines of a link. They stop, and the connection closes, when ctx is done.
func newLink(ctx context.Context, running *errgroup.Group, conn net.Conn, handle func(*link, frame) error) *link {
	l := &link{conn: conn, frames: newQueue[byte]()}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	running.Go(func() error { return l.write(ctx) })
	running.Go(func() error { return l.read(handle) })
	return l
}

func (l *link) send(f frame) {
	l.frames.add(func(queued []byte) []byte { return appendFrame(queued, f) })
}

// writeLoop sends the queued frames, combining all that are waiting into one write.
func (l *link) write(ctx context.Context) error {
	var frames []byte
	for {
		var err error
		if frames, err = l.frames.take(ctx, frames); err != nil {
			return err
		}
		if _, err := l.conn.Write(frames); err != nil {
			return err
		}
	}
}

// readLoop calls handle for every frame that arrives.
func (l *link) read(handle func(*link, frame) error) error {
	in := bufio.NewReaderSize(l.conn, readBuffer)
	for {
		f, err := readFrame(in)
		if err != nil {
			return fmt.Errorf("link with %s: %w", l.conn.RemoteAddr(), err)
		}
		if err := handle(l, f); err != nil {
			return err
		}
	}
}

// pendingCalls holds the callbacks of the requests on a link that have no reply yet.
type calls struct {
	mu   sync.Mutex
	last uint32
	open map[uint32]func(value []byte)
}

func (c *calls) add(answered func(value []byte)) (id uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last++
	c.open[c.last] = answered
	return c.last
}

func (c *calls) take(id uint32) (answered func(value []byte), ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	answered, ok = c.open[id]
	delete(c.open, id)
	return answered, ok
}

// peer is another node, reached over the link that this node dialed.
type peer struct {
	*link

	calls calls
}

func newPeer(ctx context.Context, running *errgroup.Group, conn net.Conn) *peer {
	p := &peer{calls: calls{open: map[uint32]func([]byte){}}}
	p.link = newLink(ctx, running, conn, p.onAnswer)
	return p
}

// call sends a request. The value passed to onReply is valid only until onReply returns.
func (p *peer) call(request frame, answered func(value []byte)) {
	request.id = p.calls.add(answered)
	p.send(request)
}

func (p *peer) onAnswer(_ *link, f frame) error {
	answered, ok := p.calls.take(f.id)
	if !ok {
		return fmt.Errorf("%w: nobody asked for answer %d", errFrame, f.id)
	}
	answered(f.value)
	return nil
}
