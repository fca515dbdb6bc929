package proxy

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"
)

// The parts of the protocol between nodes that the proxy needs (see package transport). A handshake message
// has a kind and a two-byte length. After the handshake, a frame has a four-byte length, a kind, a method and
// an ID.
const (
	messageHeaderSize = 3
	kindProof         = 2 // last handshake message from the dialing node
	kindWelcome       = 3 // last handshake message from the accepting node

	frameLength     = 4
	frameHeaderSize = frameLength + 1 + 1 + 8
	kindRequest     = 1
	kindReply       = 2
	kindRefuse      = 3
	maxFrame        = 64 << 20 // in bytes
	pumpBuffer      = 64 << 10
	maxOpenCalls    = 1 << 14
)

var errFrame = errors.New("proxy: the connection does not speak the protocol between nodes")

// pump reads the frames of one direction of a connection.
type pump struct {
	proxy *Proxy
	in    *bufio.Reader
	flush func() error // flushes the frames written to the other side
	rng   *rand.Rand
	frame []byte
}

func newPump(p *Proxy, from net.Conn, seed uint64, flush func() error) *pump {
	return &pump{proxy: p, in: bufio.NewReaderSize(from, pumpBuffer), flush: flush, rng: rand.New(rand.NewPCG(seed, 0))}
}

// forwardHandshake forwards handshake messages up to and including one of kind last.
func (p *pump) forwardHandshake(to io.Writer, last byte) error {
	for {
		var head [messageHeaderSize]byte
		if _, err := io.ReadFull(p.in, head[:]); err != nil {
			return err
		}
		message := make([]byte, messageHeaderSize+int(binary.BigEndian.Uint16(head[1:])))
		copy(message, head[:])
		if _, err := io.ReadFull(p.in, message[messageHeaderSize:]); err != nil {
			return err
		}
		if _, err := to.Write(message); err != nil {
			return err
		}
		if head[0] == last {
			return nil
		}
	}
}

// nextFrame returns the next frame that is not dropped. The frame is valid until the next call.
func (p *pump) nextFrame() ([]byte, error) {
	for {
		if err := p.readFrame(); err != nil {
			return nil, err
		}
		p.proxy.frames.Add(1)
		if p.rng.Float64() >= p.proxy.fault.Load().Drop {
			return p.frame, nil
		}
		p.proxy.dropped.Add(1)
	}
}

// readFrame reads a frame into p.frame. It flushes pending output before it blocks.
func (p *pump) readFrame() error {
	if err := p.flushIfBlocking(frameLength); err != nil {
		return err
	}
	head, err := p.in.Peek(frameLength)
	if err != nil {
		return err
	}
	size := frameLength + int(binary.BigEndian.Uint32(head))
	if size < frameHeaderSize || size > maxFrame {
		return fmt.Errorf("%w: a frame of %d bytes", errFrame, size)
	}
	if err := p.flushIfBlocking(size); err != nil {
		return err
	}
	p.frame = slices.Grow(p.frame[:0], size)[:size]
	_, err = io.ReadFull(p.in, p.frame)
	return err
}

// flushIfBlocking flushes pending output unless n bytes of input are already buffered.
func (p *pump) flushIfBlocking(n int) error {
	if p.in.Buffered() >= n {
		return nil
	}
	return p.flush()
}

// pair holds both directions of one connection.
type pair struct {
	proxy        *Proxy
	dialer, node net.Conn

	requests *bufio.Writer // writes to the node

	mu           sync.Mutex
	replies      *bufio.Writer        // writes to the dialer
	requestTimes map[uint64]time.Time // when each request was forwarded, by request ID; kept only if its reply will be delayed
	delayed      sync.WaitGroup       // counts the replies that are being delayed
}

func newPair(p *Proxy, dialer, node net.Conn) *pair {
	return &pair{
		proxy: p, dialer: dialer, node: node, requestTimes: map[uint64]time.Time{},
		requests: bufio.NewWriterSize(node, pumpBuffer), replies: bufio.NewWriterSize(dialer, pumpBuffer),
	}
}

// forwardRequests forwards frames from the dialer to the node.
func (c *pair) forwardRequests(seed uint64) error {
	p := newPump(c.proxy, c.dialer, seed, c.requests.Flush)
	if err := p.forwardHandshake(c.node, kindProof); err != nil {
		return err
	}
	for {
		frame, err := p.nextFrame()
		if err != nil {
			return err
		}
		if c.proxy.fault.Load().Slow > 1 && frame[frameLength] == kindRequest {
			c.noteRequest(frameID(frame))
		}
		if _, err := c.requests.Write(frame); err != nil {
			return err
		}
	}
}

func frameID(frame []byte) uint64 { return binary.BigEndian.Uint64(frame[frameLength+2:]) }

// noteRequest records when a request was forwarded. It clears the map when that grows large, because an entry
// would stay forever if its reply uses another connection or never comes.
func (c *pair) noteRequest(id uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.requestTimes) >= maxOpenCalls {
		clear(c.requestTimes)
	}
	c.requestTimes[id] = time.Now()
}

// forwardReplies forwards frames from the node to the dialer.
func (c *pair) forwardReplies(seed uint64) error {
	p := newPump(c.proxy, c.node, seed, c.flush)
	if err := p.forwardHandshake(c.dialer, kindWelcome); err != nil {
		return err
	}
	for {
		frame, err := p.nextFrame()
		if err != nil {
			return err
		}
		if wait := c.replyDelay(frame); wait > 0 {
			c.sendLater(append([]byte(nil), frame...), wait)
			continue
		}
		if err := c.writeReply(frame); err != nil {
			return err
		}
	}
}

// replyDelay returns how long a frame must be delayed.
func (c *pair) replyDelay(frame []byte) time.Duration {
	kind, slow := frame[frameLength], c.proxy.fault.Load().Slow
	if kind != kindReply && kind != kindRefuse {
		return 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	sent, ok := c.requestTimes[frameID(frame)]
	delete(c.requestTimes, frameID(frame))
	if !ok || slow <= 1 {
		return 0
	}
	return min(time.Duration((slow-1)*float64(time.Since(sent))), maxDelay)
}

// sendLater sends a reply after a delay.
func (c *pair) sendLater(frame []byte, after time.Duration) {
	c.delayed.Add(1)
	time.AfterFunc(after, func() {
		defer c.delayed.Done()
		_, _ = c.writeReply(frame), c.flush() // errors mean that the connection is closed
	})
}

func (c *pair) writeReply(frame []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, err := c.replies.Write(frame)
	return err
}

func (c *pair) flush() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.replies.Flush()
}
