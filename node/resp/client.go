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
)

// client is one connection, and what it was told so far.
type client struct {
	server *Server
	raw    net.Conn // what was accepted, for who closes it
	conn   net.Conn // raw, or TLS over it
	begun  bool     // something has come, so that it is known which
	here   bool     // it comes from the node's own machine
	guest  *preauth.Guest
	id     int64
	since  time.Time

	buf    []byte // what has come in and is not done; its capacity is taken up step by step
	parser parser
	words  [][]byte // of the commands that are here
	batch  []asked
	reply  reply
	held   atomic.Int64 // bytes that answers take until they are sent

	overdraft atomic.Int64 // bytes of unsent replies that are not part of held: see [client.holdReply]

	transaction *transaction // nil: none has begun
	watched     *watched     // nil: no key is
	silent      silent
	listens     [2]map[string]struct{} // to channels, and to patterns
	pushes      pushes
	waiter      *waiter // nil: it waits for nothing; guarded by the mu of [Waits]

	confirmed atomic.Int32 // nodes that had the last write when it was answered

	visitor   access.Visitor
	listener  access.Visitor // the same, for the hub
	listensIn string         // the bucket in which it has begun to listen

	known  bool // it has said who it is, or need not
	served bool // it has been known when it sent something
	quits  bool
	lost   bool                 // what it sends cannot be understood any more
	db     int                  // its database
	bucket string               // of that
	told   atomic.Pointer[told] // what other connections may list
	used   atomic.Int64         // when it last sent something, in Unix seconds
}

// asked is a command that has come in whole.
type asked struct {
	args [][]byte
	err  error // why it is refused unseen
}

// Sizes of buffers, in bytes.
const (
	smallest  = 1 << 10  // what each connection always has
	fullReply = 64 << 10 // is sent before the rest of the answers is made
	maxBatch  = 1024     // commands that are done at once
)

func newClient(s *Server, conn net.Conn) *client {
	c := &client{server: s, raw: conn, conn: conn, id: s.ids.Add(1), since: time.Now(), buf: make([]byte, 0, smallest)}
	c.used.Store(c.since.Unix())
	c.parser.begin()
	c.reset()
	return c
}

// reset makes the connection as it was at its beginning.
func (c *client) reset() {
	c.told.Store(new(told))
	c.endTransaction()
	c.stopWatching()
	c.deaf()
	c.silent = heard
	c.speak(false)
	c.choose(0)
	c.visitor = c.server.Gate.Visitor()
	c.identify(c.visitor.Known() == nil)
}

// choose has the commands that follow concern a database.
func (c *client) choose(db int) {
	c.db, c.bucket = db, c.server.database(c.server.Properties.Table(), db)
	c.tell(func(t *told) { t.db = db })
}

// speak chooses the protocol.
func (c *client) speak(resp3 bool) {
	c.reply.resp3 = resp3
	c.tell(func(t *told) { t.resp3 = resp3 })
}

// identify notes whether it is known who the client is.
func (c *client) identify(known bool) {
	c.known = known
	c.parser.bounds = bounds{args: strangerArgs, argument: strangerArgument, command: strangerArgs * strangerArgument}
	if known {
		c.parser.bounds = bounds{args: 1 << 20, argument: c.server.MaxValue + smallest, command: c.server.HeldBytes / 2}
	}
}

func (c *client) serve() {
	defer c.server.forget(c)
	defer c.end()
	for c.receive() {
		c.answer()
		if c.flush() != nil || c.quits || c.lost {
			return
		}
		c.shrink()
	}
}

// Finish implements [inbound.Conn]: a client that waits for a command ends.
func (c *client) Finish() { _ = c.raw.SetReadDeadline(time.Unix(1, 0)) }

// Cut implements [inbound.Conn].
func (c *client) Cut() { _ = c.raw.Close() }

// end lets go of what the connection holds.
func (c *client) end() {
	_ = c.raw.Close()
	c.endTransaction()
	c.stopWatching()
	c.deaf()
	c.server.release(cap(c.buf) - smallest)
	c.let()
}

// heldByProgram bounds what one command of a program holds: it has no connection.
const heldByProgram = 64 << 20

const errProgramMemory = failure("OOM a command or transaction that runs at the home of its key can read or return at most 64 MiB: " +
	"read the data in parts")

// hold makes room for so many bytes until the answers are sent.
func (c *client) hold(n int) error {
	err := c.server.reserve(n)
	if err == nil {
		c.held.Add(int64(n))
	}
	return err
}

// holdReply reserves memory for a reply that exists already, and reports whether there was enough. If not, the reply
// goes on the client's overdraft: an error in its place would hide the outcome of a write.
func (c *client) holdReply(reply []byte) (reserved bool) {
	if len(reply) <= smallest || c.hold(len(reply)) == nil {
		return true
	}
	c.overdraft.Add(int64(len(reply)))
	return false
}

// checkOverdraft refuses a further command while the client has many unsent replies that redis-memory had no room for.
func (c *client) checkOverdraft() error {
	if c.overdraft.Load() > int64(c.server.HeldBytes/8) {
		return errFull
	}
	return nil
}

func (c *client) let() {
	c.server.release(int(c.held.Swap(0)))
	c.overdraft.Store(0)
}

// receive waits until there is a command, and takes up all that have come.
func (c *client) receive() bool {
	for {
		err := c.take()
		if err != nil {
			c.batch, c.lost = append(c.batch, asked{err: failf("%v", err)}), true
		}
		if len(c.batch) > 0 {
			return true
		}
		if err := c.fill(); err != nil {
			if full, ok := errors.AsType[failure](err); ok {
				c.reply.fail(full)
				_ = c.flush()
			}
			return false
		}
	}
}

// take parts the commands that have come. Their words stay where they are in the buffer.
func (c *client) take() error {
	c.batch, c.words = c.batch[:0], c.words[:0]
	for len(c.batch) < maxBatch {
		done, err := c.parser.next(c.buf)
		if !done || err != nil {
			return err
		}
		a := asked{err: c.parser.excess}
		if a.err != nil && access.Passes(c.visitor.Known()) {
			a.err = c.visitor.Known() // it may be good in a moment
		}
		if a.err == nil {
			first := len(c.words)
			for _, at := range c.parser.args {
				c.words = append(c.words, c.buf[at.from:at.to:at.to])
			}
			a.args = c.words[first:len(c.words):len(c.words)]
		}
		c.batch = append(c.batch, a)
		c.parser.begin()
		if len(a.args) > 0 && c.changesBounds(a.args) {
			break
		}
	}
	return nil
}

// changesBounds reports whether the command may log the client in (AUTH, HELLO). Longer
// commands are allowed after that.
func (c *client) changesBounds(args [][]byte) bool {
	return !c.known && len(args[0]) > 0 && (args[0][0]|0x20 == 'a' || args[0][0]|0x20 == 'h')
}

// fill waits for more.
func (c *client) fill() error {
	if used := c.parser.kept(); used > 0 {
		c.buf = c.buf[:copy(c.buf, c.buf[used:])]
		c.parser.moved(used)
	}
	if err := c.grow(); err != nil {
		return err
	}
	if err := c.wait(); err != nil {
		return err
	}
	return c.read()
}

// grow makes room in the buffer if there is none. The old bytes stay where they are: the words of commands still
// point to them.
func (c *client) grow() error {
	if len(c.buf) < cap(c.buf) {
		return nil
	}
	more := cap(c.buf)
	most := c.server.HeldBytes
	if !c.known { // strangers leave room for clients
		most /= 2
	}
	if err := c.server.reserveWithin(more, most); err != nil {
		return err
	}
	c.buf = append(make([]byte, 0, 2*more), c.buf...)
	return nil
}

// read takes what comes next into the buffer.
func (c *client) read() error {
	n, err := c.conn.Read(c.buf[len(c.buf):cap(c.buf)])
	c.buf = c.buf[:len(c.buf)+n]
	if n > 0 {
		c.used.Store(time.Now().Unix())
		return c.secure()
	}
	return err
}

// wait sets how long the client may be silent: for ever, unless it has begun a command.
func (c *client) wait() error {
	var until time.Time
	if len(c.buf) > 0 || c.parser.left > 0 {
		until = time.Now().Add(transfer(0))
	}
	if err := c.conn.SetReadDeadline(until); err != nil {
		return err
	}
	if c.server.conns.Closing() { // which sets a deadline of its own behind that
		return os.ErrDeadlineExceeded
	}
	return nil
}

// shrink returns to the smallest buffer once nothing is in the large one.
func (c *client) shrink() {
	if cap(c.buf) > smallest && c.parser.kept() == len(c.buf) {
		c.server.release(cap(c.buf) - smallest)
		c.buf = make([]byte, 0, smallest)
		c.parser.moved(c.parser.at)
		c.words, c.batch, c.parser.args = nil, nil, nil
	}
	if cap(c.reply.b) > smallest {
		c.reply.b = nil
	}
}

// flush sends the answers.
func (c *client) flush() error {
	defer c.let()
	if len(c.reply.b) == 0 {
		return nil
	}
	c.pushes.writing.Lock()
	err := c.write(c.reply.b)
	c.pushes.writing.Unlock()
	c.reply.b = c.reply.b[:0]
	return err
}

// write is called with c.pushes.writing held.
func (c *client) write(b []byte) error {
	err := c.conn.SetWriteDeadline(time.Now().Add(transfer(len(b))))
	if err == nil {
		_, err = c.conn.Write(b)
	}
	if err != nil {
		c.server.Log.Debug("a client of Redis did not take its answers", zap.Error(err))
	}
	return err
}
