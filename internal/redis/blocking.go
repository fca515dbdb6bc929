package redis

import (
	"errors"
	"os"
	"slices"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/internal/redis/queues"
	"github.com/starling-kv/starling/kv"
)

// A blocking command that finds no data waits in a queue at each key's home, the replica that orders the
// key's writes. A blocked client does not count as a request in progress. Its goroutine reads from the socket
// like that of an idle client, and is interrupted when data may be available.

// maxBlockingKeys limits the keys of one blocking command. Each key costs a request to the node that serves
// it and an entry in that node's wait queues, whose capacity all clients share.
const maxBlockingKeys = 65_536

// runBlocking runs a command that blocks if it finds no data.
func (c *call) runBlocking(cmd *command.Spec) error {
	if len(c.Args) > maxBlockingKeys {
		if keys := len(cmd.Keys.Positions(c.Args)); keys > maxBlockingKeys {
			return proto.Errorf("a blocking command can wait for at most %d keys, but this one names %d: spread them over several connections",
				maxBlockingKeys, keys)
		}
	}
	err := c.validateArgs(cmd)
	if err == nil {
		err = c.client.ensureDatabase(c.Ctx) // may change the client's bucket, which splitByKey uses
	}
	if err != nil {
		return err
	}
	all, err := c.splitByKey(cmd)
	if err != nil {
		return err
	}
	at, _ := cmd.Blocking.TimeoutPosition(c.Args)
	deadline, _ := c.ParseTimeout(at) // validateArgs has already checked the timeout
	if cmd.Blocking.TimeoutAt == 0 {
		deadline, _ = c.ParseTimeoutMillis(at)
	}
	if cmd.Blocking.Kind == kv.ItemStream && len(all) > 1 {
		// First try to read all streams in one atomic command. A waiting client reads each stream separately,
		// so XREADGROUP could consume entries from one stream and then fail on another.
		if replied, err := c.tryWithoutWaiting(cmd, all[0].homeKey, proto.IsNull); replied || err != nil {
			return err
		}
	}
	return c.blockOnKeys(cmd, all, deadline)
}

// blockOnKeys queues the client at each key's home (the replica that orders its writes), and waits until the
// client gets data or the deadline passes.
func (c *call) blockOnKeys(cmd *command.Spec, all []keyCommand, deadline time.Time) error {
	c.client.countBlockedKeys(len(all))
	defer c.server.blockedKeys.Release(&c.client.blockedKeys, len(all))
	wait := c.server.Waits.beginWait(c.client, cmd.Blocking.Kind, all)
	err := c.waitUntilServed(wait, deadline)
	if errors.Is(err, errWaitTimeout) && cmd.Blocking.Kind != kv.ItemStream && !c.server.Waits.isUnblocked(wait) {
		err = c.popAtTimeout(cmd, all[0].homeKey)
	}
	c.server.Waits.endWait(wait, errors.Is(err, errWaitTimeout) && !c.server.Waits.isUnblocked(wait))
	if errors.Is(err, errWaitTimeout) {
		c.WriteNullArray()
		return nil
	}
	if errors.Is(err, errDisconnected) {
		c.client.closing = true
		return nil
	}
	return err
}

// popAtTimeout tries a blocking command one last time when its timeout expires, bypassing the wait queue. It
// returns errWaitTimeout if there is no data.
//
// This catches data for which the client was never woken. For example, the node with the wait queue might
// have stalled or been replaced, or might have reserved an element for a client on a stalled node.
func (c *call) popAtTimeout(cmd *command.Spec, homeKey kv.Key) error {
	if !c.client.isConnected() {
		return errDisconnected
	}
	replied, err := c.tryWithoutWaiting(cmd, homeKey, func(reply []byte) bool {
		return proto.IsNull(reply) || proto.IsWrongType(reply) // as in Redis, a key that now has another type counts as empty
	})
	if err == nil && !replied {
		return errWaitTimeout
	}
	return err
}

// tryWithoutWaiting runs a blocking command without blocking, as in a transaction. It discards the reply if
// isEmpty returns true for it.
func (c *call) tryWithoutWaiting(cmd *command.Spec, homeKey kv.Key, isEmpty func(reply []byte) bool) (replied bool, err error) {
	start := len(c.Buf)
	err = c.requestForWaiter(homeKey, func() error { return c.runWithoutBlocking(cmd) })
	if replied = err == nil && !isEmpty(c.Buf[start:]); !replied {
		c.Buf = c.Buf[:start]
	}
	return replied, err
}

// requestForWaiter runs a request on behalf of a blocked client. It limits how many such requests are in
// progress for one key.
func (c *call) requestForWaiter(homeKey kv.Key, request func() error) error {
	c.leftAdmission = false
	return c.server.Waits.attempts.limitAttempt(c.Ctx, homeKey, func() error {
		return c.withAdmission(func() error {
			if !c.HasHomes() {
				return c.client.noHomesError("blocking commands need")
			}
			return request()
		})
	})
}

// Reasons why a blocked client stops waiting.
var (
	errWaitTimeout  = errors.New("blocking command timed out")
	errDisconnected = errors.New("client disconnected")
)

// blockingRetryDelay is how long a blocked client waits before it repeats an attempt that failed with a
// transient error.
const blockingRetryDelay = 500 * time.Millisecond

// waitUntilServed tries the command each time the client is woken, until it succeeds, fails or times out.
func (c *call) waitUntilServed(wait *waiter, deadline time.Time) error {
	for first := true; ; first = false {
		err := c.retryDueKeys(wait, first)
		if len(wait.replies) > 0 {
			c.writeCombined(wait.replies)
			return nil
		}
		if err != nil && (first || !isTransient(err)) {
			return err
		}
		isPastDeadline := func(at time.Time) bool { return !deadline.IsZero() && !at.Before(deadline) }
		if isPastDeadline(time.Now()) {
			return errWaitTimeout
		}
		pause := deadline
		if again := time.Now().Add(blockingRetryDelay); err != nil && !isPastDeadline(again) {
			pause = again
		}
		if err := c.client.waitForWakeup(wait, pause); err != nil {
			return err
		}
	}
}

// retryDueKeys tries a blocked command again on each key that may have data. It then reports the attempt to
// the nodes that woke the client.
func (c *call) retryDueKeys(wait *waiter, first bool) error {
	due, callbacks, unblocked := c.server.Waits.takeDueEntries(wait)
	defer runCallbacks(callbacks)
	switch {
	case unblocked != nil || len(due) == 0:
		return unblocked
	case !first && !c.client.isConnected():
		return errDisconnected
	}
	return c.tryKeys(due)
}

// isTransient reports whether err means that the request had no effect and may succeed if repeated.
func isTransient(err error) bool {
	e, ours := errors.AsType[*kv.Error](err)
	return ours && e.Outcome == kv.NotApplied && !slices.Contains(executor.RequestErrorCodes, e.Code)
}

// tryKeys tries the command on each key in turn, at the key's home (the replica that orders its writes). A
// home that has no data adds the client to the key's wait queue.
func (c *call) tryKeys(entries []*waitEntry) error {
	for i, p := range entries {
		err := c.requestForWaiter(p.homeKey, func() error { return c.tryKey(p) })
		if err != nil {
			c.server.Waits.markDueAgain(entries[i:])
		}
		if err != nil || p.served && p.waiter.kind != kv.ItemStream {
			return err
		}
	}
	return nil
}

func (c *call) tryKey(p *waitEntry) error {
	reply, err := c.RunAtHome(p.homeKey, c.server.Waits.procedureArgs(p)...)
	if err != nil {
		return err
	}
	if status, queued := executor.DecodeWaitStatus(reply); queued {
		c.server.Waits.recordStatus(p, status)
		return nil
	}
	p.served = true
	p.waiter.replies.addReply(reply, p.waiter.kind)
	return nil
}

// waitForWakeup waits until the command should be retried on one of its keys, or until the deadline. A zero
// deadline means none. Commands that arrive meanwhile stay in the buffer. An error means that the client must
// stop waiting.
func (c *client) waitForWakeup(wait *waiter, deadline time.Time) error {
	spent := time.Since(c.began)
	defer c.resumeTiming(spent)
	if c.flush() != nil {
		return errDisconnected
	}
	if cap(c.reply.Buf) > minBufferSize {
		c.reply.Buf = nil
	}
	for {
		if err := c.growBuffer(); err != nil {
			return err
		}
		if c.conn.SetReadDeadline(deadline) != nil || c.server.conns.Closing() {
			return errDisconnected
		}
		if c.server.Waits.isDue(wait) {
			return nil
		}
		err := c.readInput()
		timedOut := errors.Is(err, os.ErrDeadlineExceeded)
		switch {
		case timedOut && !deadline.IsZero() && !time.Now().Before(deadline):
			return nil
		case err != nil && !timedOut:
			return errDisconnected
		}
	}
}

// interruptRead wakes the client's goroutine if it is reading from the socket in waitForWakeup.
func (c *client) interruptRead() { _ = c.raw.SetReadDeadline(time.Unix(1, 0)) }

// isConnected peeks at the socket and reports whether the client still has the connection open.
func (c *client) isConnected() bool {
	socket, ok := c.raw.(syscall.Conn)
	if !ok {
		return true
	}
	raw, err := socket.SyscallConn()
	if err != nil || c.raw.SetReadDeadline(time.Time{}) != nil {
		return false
	}
	closed := false
	err = raw.Read(func(fd uintptr) bool {
		n, _, err := unix.Recvfrom(int(fd), make([]byte, 1), unix.MSG_PEEK|unix.MSG_DONTWAIT)
		closed = err == nil && n == 0 || err != nil && !errors.Is(err, syscall.EAGAIN) && !errors.Is(err, syscall.EINTR)
		return true
	})
	return err == nil && !closed
}

// keyCommand is a blocking command reduced to one of its keys. Each key has its own queue of waiting clients.
type keyCommand struct {
	key     kv.Key
	homeKey kv.Key // determines the replica (home) at which the command runs
	args    [][]byte
}

// splitByKey splits a blocking command into one command per key. A repeated key counts once, except in stream
// reads, where each occurrence has its own ID.
func (c *call) splitByKey(cmd *command.Spec) (all []keyCommand, err error) {
	if homeKey, err := c.client.commonHomeKey(c.keyNames(cmd)); err != nil || cmd.Blocking.Moves {
		return []keyCommand{{c.Key(1), homeKey, c.Args}}, err
	}
	at := cmd.Keys.Positions(c.Args)
	prefix, suffix := slices.Clone(c.Args[:at[0]]), c.Args[at[len(at)-1]+1:]
	if cmd.Keys.CountAt > 0 {
		prefix[cmd.Keys.CountAt] = []byte("1")
	}
	if cmd.Keys.Streams {
		if prefix, err = queues.ReadCommandPrefix(&c.Call); err != nil {
			return nil, err
		}
	}
	seen, size := make(map[kv.Key]bool), 0
	for i, position := range at {
		key, after := c.Key(position), suffix
		if cmd.Keys.Streams {
			after = suffix[i : i+1]
		} else if seen[key] {
			continue
		}
		seen[key] = true
		all = append(all, keyCommand{key, key, slices.Concat(prefix, c.Args[position:position+1], after)})
		size += command.TotalLength(all[len(all)-1].args)
	}
	if len(all) == 1 {
		return all, nil
	}
	// Reserve memory for the per-key commands. Each has its own copy of the options, which may be long.
	return all, c.client.reserveMemory(size)
}

// validateArgs checks the command's arguments by running its handler up to the first access to a key.
func (c *call) validateArgs(cmd *command.Spec) error {
	var one call
	one.copyFrom(c)
	one.Reply, one.store, one.coroutine = new(proto.Reply), new(command.KeyProbe), nil
	// KeyProbe fails the first access to a key with ErrKeyNeeded. A handler that gets that far has accepted
	// its arguments.
	if err := cmd.Run(&one.Call); !errors.Is(err, command.ErrKeyNeeded) {
		return err
	}
	return nil
}

// runWithoutBlocking runs a blocking command where blocking is not allowed, such as in a transaction. The
// reply is a null if there is no data.
func (c *call) runWithoutBlocking(cmd *command.Spec) error {
	if err := c.validateArgs(cmd); err != nil {
		return err
	}
	homeKey, err := c.client.commonHomeKey(c.keyNames(cmd))
	if err != nil {
		return err
	}
	return c.ForwardToHome(homeKey)
}

// partialReplies holds the replies for those keys of a blocking command that had data.
type partialReplies [][]byte

// addReply records the reply for one key and reports whether the command is complete. Only stream reads
// combine the replies of several keys.
func (a *partialReplies) addReply(reply []byte, kind kv.ItemKind) (enough bool) {
	if proto.IsNull(reply) {
		return false
	}
	if kind == kv.ItemStream && reply[0] != '-' {
		*a = append(*a, reply)
		return false
	}
	if len(*a) == 0 { // an error must not replace the entries that other streams have already delivered
		*a = partialReplies{reply}
	}
	return true
}

// writeCombined writes the reply of a blocking command. A command on several streams has one reply per
// stream, each with a single element. writeCombined joins these elements into one reply.
func (c *call) writeCombined(all partialReplies) {
	if len(all) == 1 {
		c.Buf = append(c.Buf, all[0]...)
		return
	}
	header := len("*1\r\n")
	for i, one := range all {
		if i == 0 {
			c.Buf = append(append(c.Buf, one[0]), strconv.Itoa(len(all))+"\r\n"...)
		}
		c.Buf = append(c.Buf, one[header:]...)
	}
}
