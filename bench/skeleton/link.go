package skeleton

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"sync"

	"golang.org/x/sync/errgroup"
)

// readBuffer is the size of a connection's read buffer, and thus of the largest frame.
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
	running.Go(func() error { return l.writeLoop(ctx) })
	running.Go(func() error { return l.readLoop(handle) })
	return l
}

func (l *link) send(f frame) {
	l.frames.add(func(queued []byte) []byte { return appendFrame(queued, f) })
}

// writeLoop sends the queued frames, combining all that are waiting into one write.
func (l *link) writeLoop(ctx context.Context) error {
	var frames []byte
	for {
		var err error
		if frames, err = l.frames.takeBatch(ctx, frames); err != nil {
			return err
		}
		if _, err := l.conn.Write(frames); err != nil {
			return err
		}
	}
}

// readLoop calls handle for every frame that arrives.
func (l *link) readLoop(handle func(*link, frame) error) error {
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
type pendingCalls struct {
	mu   sync.Mutex
	last uint32
	open map[uint32]func(value []byte)
}

func (c *pendingCalls) add(onReply func(value []byte)) (id uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last++
	c.open[c.last] = onReply
	return c.last
}

func (c *pendingCalls) remove(id uint32) (onReply func(value []byte), ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	onReply, ok = c.open[id]
	delete(c.open, id)
	return onReply, ok
}

// peer is another node, reached over the link that this node dialed.
type peer struct {
	*link

	calls pendingCalls
}

func newPeer(ctx context.Context, running *errgroup.Group, conn net.Conn) *peer {
	p := &peer{calls: pendingCalls{open: map[uint32]func([]byte){}}}
	p.link = newLink(ctx, running, conn, p.handleReply)
	return p
}

// call sends a request. The value passed to onReply is valid only until onReply returns.
func (p *peer) call(request frame, onReply func(value []byte)) {
	request.id = p.calls.add(onReply)
	p.send(request)
}

func (p *peer) handleReply(_ *link, f frame) error {
	onReply, ok := p.calls.remove(f.id)
	if !ok {
		return fmt.Errorf("%w: unexpected reply %d", errFrame, f.id)
	}
	onReply(f.value)
	return nil
}

// The layout of a frame, with sizes in bytes. Numbers are little-endian.
//
//	length      4  size of the rest of the frame
//	id          4  matches a reply to its request
//	kind        1
//	key length  2
//	key, value
const (
	lengthSize = 4
	headerSize = lengthSize + 4 + 1 + 2
)

type kind uint8

const (
	kindReply kind = iota // carries the value, if the request was a get and found one
	kindGet
	kindPut
	kindPutSync
)

type frame struct {
	id         uint32
	kind       kind
	key, value []byte
}

func appendFrame(dst []byte, f frame) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, uint32(headerSize-lengthSize+len(f.key)+len(f.value)))
	dst = binary.LittleEndian.AppendUint32(dst, f.id)
	dst = append(dst, byte(f.kind))
	dst = binary.LittleEndian.AppendUint16(dst, uint16(len(f.key)))
	return append(append(dst, f.key...), f.value...)
}

var errFrame = errors.New("skeleton: broken frame")

// readFrame returns the next frame, which points into the buffer of r and is valid until the next call. A
// frame that is larger than the buffer is an error.
func readFrame(r *bufio.Reader) (frame, error) {
	length, err := r.Peek(lengthSize)
	if err != nil {
		return frame{}, err
	}
	size := lengthSize + int(binary.LittleEndian.Uint32(length))
	b, err := r.Peek(size)
	if err != nil {
		return frame{}, err
	}
	if _, err := r.Discard(size); err != nil {
		return frame{}, err
	}
	if size < headerSize {
		return frame{}, errFrame
	}
	key := headerSize + int(binary.LittleEndian.Uint16(b[headerSize-2:]))
	if key > size {
		return frame{}, errFrame
	}
	return frame{
		id: binary.LittleEndian.Uint32(b[lengthSize:]), kind: kind(b[lengthSize+4]),
		key: b[headerSize:key], value: b[key:],
	}, nil
}
