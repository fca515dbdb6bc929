package resp

import (
	"errors"
	"net"
	"os"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/netio/preauth"
	"github.com/starling-kv/starling/node/resp/proto"
)

// client is one connection, and what it was told so far.
type client struct {
	server       *Server
	raw          net.Conn // what was accepted, for who closes it
	conn         net.Conn // raw, or TLS over it
	receivedData bool     // something has come, so that it is known which
	isLocal      bool     // it comes from the node's own machine
	guest        *preauth.Guest
	id           int64
	connectedAt  time.Time

	buf       []byte // what has come in and is not done; its capacity is taken up step by step
	parser    proto.Parser
	argBuffer [][]byte // of the commands that are here
	batch     []parsedCommand
	reply     proto.Reply
	reserved  atomic.Int64 // bytes that answers take until they are sent

	overdraft atomic.Int64 // bytes of unsent replies that are not part of held: see [client.reserveReply]

	transaction   *transaction // nil: none has begun
	watched       *watchSet    // nil: no key is
	replyMode     replyMode
	subscriptions [2]map[string]struct{} // to channels, and to patterns
	pushes        pushQueue
	waiter        *waiter // nil: it waits for nothing; guarded by the mu of [Waits]

	lastAcks atomic.Int32 // nodes that had the last write when it was answered

	visitor            access.Visitor
	hubVisitor         access.Visitor // the same, for the hub
	subscriptionBucket string         // the bucket in which it has begun to listen

	authenticated  bool // it has said who it is, or need not
	leftPreAuth    bool // it has been known when it sent something
	closing        bool
	protocolBroken bool                       // what it sends cannot be understood any more
	db             int                        // its database
	bucket         string                     // of that
	info           atomic.Pointer[clientInfo] // what other connections may list
	lastActive     atomic.Int64               // when it last sent something, in Unix seconds
}

// parsedCommand is a command that has come in whole.
type parsedCommand struct {
	args [][]byte
	err  error // why it is refused unseen
}

// Sizes of buffers, in bytes.
const (
	minBufferSize  = 1 << 10  // what each connection always has
	flushThreshold = 64 << 10 // is sent before the rest of the answers is made
	maxBatch       = 1024     // commands that are done at once
)

func newClient(s *Server, conn net.Conn) *client {
	c := &client{server: s, raw: conn, conn: conn, id: s.ids.Add(1), connectedAt: time.Now(), buf: make([]byte, 0, minBufferSize)}
	c.lastActive.Store(c.connectedAt.Unix())
	c.parser.StartCommand()
	c.reset()
	return c
}

// reset makes the connection as it was at its beginning.
func (c *client) reset() {
	c.info.Store(new(clientInfo))
	c.endTransaction()
	c.stopWatching()
	c.unsubscribeAll()
	c.replyMode = replyOn
	c.setProtocol(false)
	c.selectDatabase(0)
	c.visitor = c.server.Gate.Visitor()
	c.setAuthenticated(c.visitor.Known() == nil)
}

// selectDatabase has the commands that follow concern a database.
func (c *client) selectDatabase(db int) {
	c.db, c.bucket = db, c.server.bucketOf(c.server.Properties.Table(), db)
	c.updateInfo(func(t *clientInfo) { t.db = db })
}

// setProtocol chooses the protocol.
func (c *client) setProtocol(resp3 bool) {
	c.reply.RESP3 = resp3
	c.updateInfo(func(t *clientInfo) { t.resp3 = resp3 })
}

// setAuthenticated notes whether it is known who the client is.
func (c *client) setAuthenticated(known bool) {
	c.authenticated = known
	c.parser.Limits = proto.Limits{Args: unauthenticatedMaxArgs, ArgBytes: unauthenticatedMaxArgBytes, CommandBytes: unauthenticatedMaxArgs * unauthenticatedMaxArgBytes}
	if known {
		c.parser.Limits = proto.Limits{Args: 1 << 20, ArgBytes: c.server.MaxValue + minBufferSize, CommandBytes: c.server.HeldBytes / 2}
	}
}

func (c *client) serve() {
	defer c.server.removeClient(c)
	defer c.releaseResources()
	for c.receiveCommands() {
		c.runBatch()
		if c.flush() != nil || c.closing || c.protocolBroken {
			return
		}
		c.shrinkBuffers()
	}
}

// Finish implements [inbound.Conn]: a client that waits for a command ends.
func (c *client) Finish() { _ = c.raw.SetReadDeadline(time.Unix(1, 0)) }

// Cut implements [inbound.Conn].
func (c *client) Cut() { _ = c.raw.Close() }

// releaseResources lets go of what the connection holds.
func (c *client) releaseResources() {
	_ = c.raw.Close()
	c.endTransaction()
	c.stopWatching()
	c.unsubscribeAll()
	c.server.releaseMemory(cap(c.buf) - minBufferSize)
	c.releaseReplyMemory()
}

// reserveMemory makes room for so many bytes until the answers are sent.
func (c *client) reserveMemory(n int) error {
	err := c.server.reserveMemory(n)
	if err == nil {
		c.reserved.Add(int64(n))
	}
	return err
}

// reserveReply reserves memory for a reply that exists already, and reports whether there was enough. If not, the reply
// goes on the client's overdraft: an error in its place would hide the outcome of a write.
func (c *client) reserveReply(reply []byte) (reserved bool) {
	if len(reply) <= minBufferSize || c.reserveMemory(len(reply)) == nil {
		return true
	}
	c.overdraft.Add(int64(len(reply)))
	return false
}

// checkOverdraft refuses a further command while the client has many unsent replies that redis-memory had no room for.
func (c *client) checkOverdraft() error {
	if c.overdraft.Load() > int64(c.server.HeldBytes/8) {
		return proto.ErrOutOfMemory
	}
	return nil
}

func (c *client) releaseReplyMemory() {
	c.server.releaseMemory(int(c.reserved.Swap(0)))
	c.overdraft.Store(0)
}

// receiveCommands waits until there is a command, and takes up all that have come.
func (c *client) receiveCommands() bool {
	for {
		err := c.parseCommands()
		if err != nil {
			c.batch, c.protocolBroken = append(c.batch, parsedCommand{err: proto.Errorf("%v", err)}), true
		}
		if len(c.batch) > 0 {
			return true
		}
		if err := c.fillBuffer(); err != nil {
			if full, ok := errors.AsType[proto.Error](err); ok {
				c.reply.WriteError(full)
				_ = c.flush()
			}
			return false
		}
	}
}

// parseCommands parts the commands that have come. Their words stay where they are in the buffer.
func (c *client) parseCommands() error {
	c.batch, c.argBuffer = c.batch[:0], c.argBuffer[:0]
	for len(c.batch) < maxBatch {
		done, err := c.parser.Next(c.buf)
		if !done || err != nil {
			return err
		}
		a := parsedCommand{err: c.parser.Rejection}
		if a.err != nil && access.Passes(c.visitor.Known()) {
			a.err = c.visitor.Known() // it may be good in a moment
		}
		if a.err == nil {
			first := len(c.argBuffer)
			for _, at := range c.parser.Spans {
				c.argBuffer = append(c.argBuffer, c.buf[at.From:at.To:at.To])
			}
			a.args = c.argBuffer[first:len(c.argBuffer):len(c.argBuffer)]
		}
		c.batch = append(c.batch, a)
		c.parser.StartCommand()
		if len(a.args) > 0 && c.mayAuthenticate(a.args) {
			break
		}
	}
	return nil
}

// mayAuthenticate reports whether the command may log the client in (AUTH, HELLO). Longer
// commands are allowed after that.
func (c *client) mayAuthenticate(args [][]byte) bool {
	return !c.authenticated && len(args[0]) > 0 && (args[0][0]|0x20 == 'a' || args[0][0]|0x20 == 'h')
}

// fillBuffer waits for more.
func (c *client) fillBuffer() error {
	if used := c.parser.Consumed(); used > 0 {
		c.buf = c.buf[:copy(c.buf, c.buf[used:])]
		c.parser.Shift(used)
	}
	if err := c.growBuffer(); err != nil {
		return err
	}
	if err := c.setReadDeadline(); err != nil {
		return err
	}
	return c.readInput()
}

// growBuffer makes room in the buffer if there is none. The old bytes stay where they are: the words of commands still
// point to them.
func (c *client) growBuffer() error {
	if len(c.buf) < cap(c.buf) {
		return nil
	}
	more := cap(c.buf)
	most := c.server.HeldBytes
	if !c.authenticated { // strangers leave room for clients
		most /= 2
	}
	if err := c.server.reserveWithin(more, most); err != nil {
		return err
	}
	c.buf = append(make([]byte, 0, 2*more), c.buf...)
	return nil
}

// readInput takes what comes next into the buffer.
func (c *client) readInput() error {
	n, err := c.conn.Read(c.buf[len(c.buf):cap(c.buf)])
	c.buf = c.buf[:len(c.buf)+n]
	if n > 0 {
		c.lastActive.Store(time.Now().Unix())
		return c.checkAccess()
	}
	return err
}

// setReadDeadline sets how long the client may be silent: for ever, unless it has begun a command.
func (c *client) setReadDeadline() error {
	var until time.Time
	if len(c.buf) > 0 || c.parser.ArgsLeft > 0 {
		until = time.Now().Add(transferTimeout(0))
	}
	if err := c.conn.SetReadDeadline(until); err != nil {
		return err
	}
	if c.server.conns.Closing() { // which sets a deadline of its own behind that
		return os.ErrDeadlineExceeded
	}
	return nil
}

// shrinkBuffers returns to the smallest buffer once nothing is in the large one.
func (c *client) shrinkBuffers() {
	if cap(c.buf) > minBufferSize && c.parser.Consumed() == len(c.buf) {
		c.server.releaseMemory(cap(c.buf) - minBufferSize)
		c.buf = make([]byte, 0, minBufferSize)
		c.parser.Shift(c.parser.Pos)
		c.argBuffer, c.batch, c.parser.Spans = nil, nil, nil
	}
	if cap(c.reply.Buf) > minBufferSize {
		c.reply.Buf = nil
	}
}

// flush sends the answers.
func (c *client) flush() error {
	defer c.releaseReplyMemory()
	if len(c.reply.Buf) == 0 {
		return nil
	}
	c.pushes.writing.Lock()
	err := c.writeOutput(c.reply.Buf)
	c.pushes.writing.Unlock()
	c.reply.Buf = c.reply.Buf[:0]
	return err
}

// writeOutput is called with c.pushes.writing held.
func (c *client) writeOutput(b []byte) error {
	err := c.conn.SetWriteDeadline(time.Now().Add(transferTimeout(len(b))))
	if err == nil {
		_, err = c.conn.Write(b)
	}
	if err != nil {
		c.server.Log.Debug("a client of Redis did not take its answers", zap.Error(err))
	}
	return err
}
