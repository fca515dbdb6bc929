package redis

import (
	"context"
	"errors"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/netio/preauth"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// client is one connection and its state.
type client struct {
	server       *Server
	raw          net.Conn // the accepted socket, which other goroutines may close
	conn         net.Conn // the socket, or the TLS connection on top of it
	receivedData bool     // the first bytes have arrived, so it is known whether the client uses TLS
	guest        *preauth.Entry
	id           int64
	connectedAt  time.Time
	rosterEpoch  uint64 // in cluster mode, the roster's epoch when the client connected; 0 if no node was ready

	address                    fairshare.User  // the user while the client has no token
	place, memory, blockedKeys fairshare.Share // see joinPools

	buf       []byte // input that has not been processed yet; the buffer grows on demand
	parser    proto.Parser
	argBuffer [][]byte // backing array for the arguments of the parsed commands in c.batch
	batch     []parsedCommand
	reply     proto.Reply
	reserved  atomic.Int64 // bytes of memory reserved for replies that have not been sent

	replyStart int       // position in the reply buffer at which the reply to the current command starts
	lastRead   time.Time // when input last arrived
	began      time.Time // when the current command started, moved forward by the time that it has spent waiting for data

	recorder trace.Recorder  // shared by the commands without a trace
	ctx      context.Context //nolint:containedctx // carries the recorder, and ends with the server

	overdraft atomic.Int64 // bytes of unsent replies that exceeded the memory limit; see reserveReply

	transaction   *transaction // nil outside of MULTI
	watched       *watchSet    // nil if no key is watched
	replyMode     replyMode
	subscriptions [subscriptionKinds]map[string]struct{}
	tracking      *clientTracking // nil unless CLIENT TRACKING is on
	pushes        pushQueue
	waiter        *waiter // current or recently timed-out blocking command, or nil; guarded by Waits.mu

	lastAcks atomic.Int32 // number of replicas that had acknowledged the last write, for WAIT
	// nextHomeRead is when the client may again lock a busy key in order to read it, in Unix nanoseconds.
	nextHomeRead atomic.Int64

	visitor            access.Session
	hubVisitor         access.Session // copy of the client's authorization state, for pub/sub delivery; guarded by Hub.mu
	subscriptionBucket string         // bucket that was selected when the client last subscribed
	isSubscriber       bool           // the client has a subscription of any kind; guarded by Hub.mu

	// loading is the error for commands that arrived before the node had loaded the access tokens, or nil. It is
	// decided once for each read, so that all checks of a command agree if loading ends meanwhile.
	loading error

	authenticated  bool // the client has a valid token, or needs none
	leftPreAuth    bool // the connection does not count against the limit on unauthenticated connections anymore
	noCluster      bool // the client has sent CLIENT NO-CLUSTER ON
	closing        bool
	protocolBroken bool                       // a protocol error has made further input unparsable
	db             int                        // number of the selected database
	bucket         string                     // bucket that holds the selected database
	info           atomic.Pointer[clientInfo] // metadata that other connections read for CLIENT LIST
	lastActive     atomic.Int64               // time of the client's last input, in Unix seconds
}

// parsedCommand is a command that has been received completely.
type parsedCommand struct {
	args [][]byte
	err  error // reason to reject the command without running it, such as its size
}

// Limits of a connection's buffers.
const (
	minBufferSize  = 1 << 10  // buffer size that does not count against the memory limit
	flushThreshold = 64 << 10 // bytes of buffered replies that trigger a flush before the next command
	maxBatch       = 1024     // number of commands that are parsed before any of them runs
	maxReadAhead   = 64 << 10 // size up to which the input buffer grows to hold more commands of a pipeline
)

func newClient(s *Server, conn net.Conn) *client {
	c := &client{server: s, raw: conn, conn: conn, id: s.ids.Add(1), connectedAt: time.Now(), buf: make([]byte, 0, minBufferSize)}
	c.address = fairshare.IdentifyAddress(conn.RemoteAddr())
	c.ctx = trace.With(s.base, &c.recorder)
	c.lastActive.Store(c.connectedAt.Unix())
	c.parser.StartCommand()
	c.reset()
	return c
}

// reset returns the connection to its initial state.
func (c *client) reset() {
	c.info.Store(new(clientInfo))
	c.endTransaction()
	c.stopWatching()
	c.stopTracking()
	c.unsubscribeAll()
	c.replyMode, c.noCluster = replyOn, false
	c.setProtocol(false)
	c.selectDatabase(0)
	c.visitor = c.server.Gate.NewSession()
	c.visitor.SetLocal(c.server.Gate.IsLocal(c.raw.RemoteAddr(), c.raw.LocalAddr()))
	c.setAuthenticated(c.visitor.Authenticate() == nil)
}

// selectDatabase sets the database for the following commands.
func (c *client) selectDatabase(db int) {
	c.db, c.bucket = db, c.server.bucketOf(c.server.Properties.Table(), db)
	c.updateInfo(func(t *clientInfo) { t.db = db })
}

// setProtocol switches between RESP2 and RESP3.
func (c *client) setProtocol(resp3 bool) {
	c.reply.RESP3 = resp3
	c.updateInfo(func(t *clientInfo) { t.resp3 = resp3 })
}

// setAuthenticated records whether the client is authenticated, and adjusts the size limits of its commands.
func (c *client) setAuthenticated(authenticated bool) {
	c.authenticated = authenticated
	c.parser.Limits = proto.Limits{
		Args: unauthenticatedMaxArgs, ArgBytes: unauthenticatedMaxArgBytes, CommandBytes: unauthenticatedMaxArgs * unauthenticatedMaxArgBytes,
	}
	if authenticated {
		c.parser.Limits = proto.Limits{Args: 1 << 20, ArgBytes: c.server.MaxValue + minBufferSize, CommandBytes: c.server.HeldBytes / 2}
	}
}

func (c *client) serve() {
	defer c.server.removeClient(c)
	defer c.releaseResources()
	for c.receiveCommands() {
		c.runBatch()
		if c.finishBatch() != nil || c.closing || c.protocolBroken {
			return
		}
		c.shrinkBuffers(c.retainedBufferSize())
	}
}

// Finish interrupts the client's read, so that an idle connection ends. The listener calls it during
// shutdown.
func (c *client) Finish() { _ = c.raw.SetReadDeadline(time.Unix(1, 0)) }

// Abort closes the connection immediately. The listener calls it when a graceful shutdown takes too long.
func (c *client) Abort() { _ = c.raw.Close() }

// releaseResources closes the connection and releases its transaction, subscriptions and memory.
func (c *client) releaseResources() {
	c.pushes.mu.Lock()
	c.dropSubscriber() // clients that redirect their invalidations to this one must notice that it has closed
	c.pushes.mu.Unlock()
	c.endTransaction()
	c.stopWatching()
	c.stopTracking()
	c.unsubscribeAll()
	c.server.memory.Release(&c.memory, cap(c.buf)-minBufferSize)
	c.releaseReplyMemory()
}

// reserveMemory reserves n bytes of the redis-memory budget until the client's replies are sent.
func (c *client) reserveMemory(n int) error {
	err := c.server.reserveMemory(&c.memory, n)
	if err == nil {
		c.reserved.Add(int64(n))
	}
	return err
}

// reserveReply reserves memory for a reply that already exists, and reports whether there was enough. If not,
// the reply is kept anyway and its size is added to c.overdraft, because replacing it with an error would
// hide the result of a write.
func (c *client) reserveReply(reply []byte) (reserved bool) {
	if len(reply) <= minBufferSize || c.reserveMemory(len(reply)) == nil {
		return true
	}
	c.overdraft.Add(int64(len(reply)))
	return false
}

// checkOverdraft returns an error while the client has many bytes of unsent replies for which no memory could
// be reserved.
func (c *client) checkOverdraft() error {
	if c.overdraft.Load() > int64(c.server.HeldBytes/8) {
		return proto.ErrOutOfMemory
	}
	return nil
}

func (c *client) releaseReplyMemory() {
	c.server.memory.Release(&c.memory, int(c.reserved.Swap(0)))
	c.overdraft.Store(0)
}

// receiveCommands waits for at least one complete command and collects all that have arrived in c.batch. It
// returns false if the connection has ended.
func (c *client) receiveCommands() bool {
	for justRead := false; ; justRead = true {
		err := c.parseCommands()
		if err != nil {
			c.batch, c.protocolBroken = append(c.batch, parsedCommand{err: proto.Errorf("%v", err)}), true
		}
		if len(c.batch) > 0 {
			if c.began = c.lastRead; !justRead {
				c.began = time.Now()
			}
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

// parseCommands parses the complete commands in the buffer into c.batch. Their arguments point into the
// buffer.
func (c *client) parseCommands() error {
	c.batch, c.argBuffer = c.batch[:0], c.argBuffer[:0]
	for len(c.batch) < maxBatch {
		done, err := c.parser.Next(c.buf)
		if c.parser.Rejection != nil && c.loading != nil {
			c.parser.Rejection = c.loading // the size limits are low only until the node has started, so the client should retry
		}
		if !done || err != nil {
			return err
		}
		a := parsedCommand{err: c.parser.Rejection}
		if a.err == nil {
			first := len(c.argBuffer)
			c.argBuffer = slices.Grow(c.argBuffer, len(c.parser.Spans))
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

// mayAuthenticate reports whether the command may be AUTH or HELLO from an unauthenticated client. Parsing
// must pause until that command has run, because authentication raises the size limit for the following
// commands.
func (c *client) mayAuthenticate(args [][]byte) bool {
	return !c.authenticated && len(args[0]) > 0 && (args[0][0]|0x20 == 'a' || args[0][0]|0x20 == 'h')
}

// fillBuffer discards processed input and waits for more.
func (c *client) fillBuffer() error {
	if used := c.parser.Consumed(); used > 0 {
		wasFull := len(c.buf) == cap(c.buf)
		c.buf = c.buf[:copy(c.buf, c.buf[used:])]
		c.parser.Shift(used)
		if wasFull {
			c.growForPipeline()
		}
	}
	if err := c.growBuffer(); err != nil {
		return err
	}
	if err := c.setReadDeadline(); err != nil {
		return err
	}
	err := c.readInput()
	if err != nil && errors.Is(err, os.ErrDeadlineExceeded) && !c.isInCommand() && c.hasGrownBuffers() {
		c.shrinkBuffers(minBufferSize) // the client is idle; if the server is closing, the next read notices that
		return nil
	}
	return err
}

func (c *client) isInCommand() bool { return len(c.buf) > 0 || c.parser.ArgsLeft > 0 }

func (c *client) hasGrownBuffers() bool { return max(cap(c.buf), cap(c.reply.Buf)) > minBufferSize }

// growBuffer doubles the input buffer if it is full. It leaves the old buffer intact, because the arguments
// of parsed commands still point into it.
func (c *client) growBuffer() error {
	if len(c.buf) < cap(c.buf) {
		return nil
	}
	if c.authenticated {
		if err := c.server.reserveMemory(&c.memory, cap(c.buf)); err != nil {
			return err
		}
	} else if !c.server.memory.AcquireIfFree(&c.memory, cap(c.buf), c.server.HeldBytes/2) { // the other half is for authenticated clients
		return proto.ErrOutOfMemory
	}
	c.doubleBuffer()
	return nil
}

// growForPipeline doubles an input buffer that several commands have filled, because more are probably
// waiting in the socket. Only commands that are read together can share a commit. The larger buffer is
// optional, so it is allocated only while most of the memory is free.
func (c *client) growForPipeline() {
	if c.authenticated && cap(c.buf) < maxReadAhead && c.server.memory.AcquireIfFree(&c.memory, cap(c.buf), c.server.HeldBytes/4) {
		c.doubleBuffer()
	}
}

// doubleBuffer doubles the input buffer. The caller must have reserved the memory.
func (c *client) doubleBuffer() { c.buf = append(make([]byte, 0, 2*cap(c.buf)), c.buf...) }

// readInput appends the next bytes from the connection to the buffer.
func (c *client) readInput() error {
	n, err := c.conn.Read(c.buf[len(c.buf):cap(c.buf)])
	c.buf = c.buf[:len(c.buf)+n]
	if n > 0 {
		c.server.Stats.BytesIn.Add(uint64(n))
		c.lastRead = time.Now()
		c.lastActive.Store(c.lastRead.Unix())
		return c.checkAccess()
	}
	return err
}

// setReadDeadline limits the next read if the client is in the middle of a command, or has buffers to
// release once it is idle.
func (c *client) setReadDeadline() error {
	var deadline time.Time
	if c.isInCommand() {
		deadline = time.Now().Add(transferTimeout(0))
	} else if c.hasGrownBuffers() {
		deadline = time.Now().Add(bufferIdleTime)
	}
	if err := c.conn.SetReadDeadline(deadline); err != nil {
		return err
	}
	if c.server.conns.Closing() { // check after setting the deadline, which may have overwritten the one set by Finish
		return os.ErrDeadlineExceeded
	}
	return nil
}

// bufferIdleTime is how long an idle connection keeps buffers that have grown.
const bufferIdleTime = 100 * time.Millisecond

// retainedBufferSize returns the size up to which buffers are kept for the next commands. A smaller input buffer
// would split every pipeline into parts that run one after the other.
func (c *client) retainedBufferSize() int {
	if c.authenticated && c.server.memory.Used() <= c.server.HeldBytes/4 {
		return maxReadAhead
	}
	return minBufferSize
}

// shrinkBuffers releases the empty buffers that are larger than limit.
func (c *client) shrinkBuffers(limit int) {
	if cap(c.buf) > limit && c.parser.Consumed() == len(c.buf) {
		c.server.memory.Release(&c.memory, cap(c.buf)-minBufferSize)
		c.buf = make([]byte, 0, minBufferSize)
		c.parser.Shift(c.parser.Pos)
		c.argBuffer, c.batch, c.parser.Spans = nil, nil, nil
	}
	if cap(c.reply.Buf) > limit {
		c.reply.Buf = nil
	}
}

// flush sends the buffered replies in the middle of a batch. The time that the client takes to read them does not
// count as the latency of a command.
func (c *client) flush() error {
	spent := time.Since(c.began)
	defer c.resumeTiming(spent)
	if c.tracking != nil {
		defer c.tracking.session.NoteReplied(false)
	}
	return c.flushAt(time.Now())
}

// flushAt sends the buffered replies and releases the memory reserved for them.
func (c *client) flushAt(now time.Time) error {
	defer c.releaseReplyMemory()
	if len(c.reply.Buf) == 0 {
		return nil
	}
	c.pushes.writing.Lock()
	err := c.writeOutput(c.reply.Buf, now)
	c.pushes.writing.Unlock()
	c.reply.Buf, c.replyStart = c.reply.Buf[:0], 0
	return err
}

// writeOutput writes b to the connection. The caller must hold c.pushes.writing.
func (c *client) writeOutput(b []byte, now time.Time) error {
	err := c.conn.SetWriteDeadline(now.Add(transferTimeout(len(b))))
	if err == nil {
		c.server.Stats.BytesOut.Add(uint64(len(b)))
		_, err = c.conn.Write(b)
	}
	if err != nil {
		c.server.Log.Debug("could not send replies to a Redis client", zap.Error(err))
	}
	return err
}
