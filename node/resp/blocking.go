package resp

import (
	"errors"
	"os"
	"slices"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/executor"
	"github.com/starling-kv/starling/node/resp/proto"
	"github.com/starling-kv/starling/node/resp/queues"
)

// This file has clients wait whose commands find nothing to take. Such a client is no request under
// way: its goroutine reads what it sends, as of any other client that is silent, and is interrupted
// when there may be something.

// maxBlockingKeys limits the keys of one blocking command. Each key costs a request to its home and one of the
// [waiting.Most] tickets there, which all clients share.
const maxBlockingKeys = 65_536

// runBlocking does a command that waits if there is nothing for it.
func (c *call) runBlocking(cmd *command.Spec) error {
	err := c.validateArgs(cmd)
	if err == nil {
		err = c.client.ensureDatabase(c.Ctx) // which may choose the bucket
	}
	if err != nil {
		return err
	}
	all, err := c.splitByKey(cmd)
	if err != nil {
		return err
	}
	if len(all) > maxBlockingKeys {
		return proto.Errorf("a blocking command can wait for at most %d keys, but this one names %d: spread them over several connections",
			maxBlockingKeys, len(all))
	}
	at, _ := cmd.Blocking.TimeoutPosition(c.Args)
	until, _ := c.ParseTimeout(at) // it is understood
	if cmd.Blocking.TimeoutAt == 0 {
		until, _ = c.ParseTimeoutMillis(at)
	}
	if cmd.Blocking.Kind == kv.ItemStream && len(all) > 1 {
		// In the lines each stream is read separately, which is not atomic and is not undone if another stream fails.
		if replied, err := c.tryWithoutWaiting(cmd, all[0].homeKey, proto.IsNull); replied || err != nil {
			return err
		}
	}
	return c.blockOnKeys(cmd, all, until)
}

// blockOnKeys has the client wait in the lines of its keys until it is served or its time is up.
func (c *call) blockOnKeys(cmd *command.Spec, all []keyCommand, until time.Time) error {
	one := c.server.Waits.beginWait(c.client, cmd.Blocking.Kind, all)
	err := c.waitUntilServed(one, until)
	if errors.Is(err, errWaitTimeout) && cmd.Blocking.Kind != kv.ItemStream && !c.server.Waits.isUnblocked(one) {
		err = c.popAtTimeout(cmd, all[0].homeKey)
	}
	c.server.Waits.endWait(one, errors.Is(err, errWaitTimeout) && !c.server.Waits.isUnblocked(one))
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

// popAtTimeout pops once more, without regard to the line, and returns errWaitTimeout if there is nothing. Silence does not
// prove that the keys are empty: the home may be paused or deposed, or may keep an element for a client whose node is paused.
func (c *call) popAtTimeout(cmd *command.Spec, site kv.Key) error {
	if !c.client.isConnected() {
		return errDisconnected
	}
	replied, err := c.tryWithoutWaiting(cmd, site, func(answer []byte) bool {
		return proto.IsNull(answer) || proto.IsWrongType(answer) // as in Redis, a key that changes its type wakes nobody
	})
	if err == nil && !replied {
		return errWaitTimeout
	}
	return err
}

// tryWithoutWaiting runs a blocking command as in a transaction, and replies unless isEmpty holds for the reply.
func (c *call) tryWithoutWaiting(cmd *command.Spec, site kv.Key, isEmpty func(answer []byte) bool) (replied bool, err error) {
	begun := len(c.Buf)
	err = c.requestForWaiter(site, func() error { return c.runWithoutBlocking(cmd) })
	if replied = err == nil && !isEmpty(c.Buf[begun:]); !replied {
		c.Buf = c.Buf[:begun]
	}
	return replied, err
}

// requestForWaiter runs a request of a blocked client, once few other blocked clients have one under way for the key.
func (c *call) requestForWaiter(site kv.Key, request func() error) error {
	c.leftAdmission = false
	return c.server.Waits.attempts.limitAttempt(c.Ctx, site, func() error {
		return c.withAdmission(func() error {
			if !c.HasHomes() {
				return c.noHomesError("who waits needs")
			}
			return request()
		})
	})
}

// Why a client waits no more.
var (
	errWaitTimeout  = errors.New("the time is up")
	errDisconnected = errors.New("the connection has ended")
)

// blockingRetryDelay is when a client looks again after that has failed.
const blockingRetryDelay = 500 * time.Millisecond

// waitUntilServed has the client look for something whenever there may be something.
func (c *call) waitUntilServed(one *waiter, until time.Time) error {
	for first := true; ; first = false {
		err := c.retryDueKeys(one, first)
		if len(one.replies) > 0 {
			c.writeCombined(one.replies)
			return nil
		}
		if err != nil && (first || !isTransient(err)) {
			return err
		}
		over := func(at time.Time) bool { return !until.IsZero() && !at.Before(until) }
		if over(time.Now()) {
			return errWaitTimeout
		}
		pause := until
		if again := time.Now().Add(blockingRetryDelay); err != nil && !over(again) {
			pause = again
		}
		if err := c.client.waitForWakeup(one, pause); err != nil {
			return err
		}
	}
}

// retryDueKeys has the client look where it is due.
func (c *call) retryDueKeys(one *waiter, first bool) error {
	due, looked, unblocked := c.server.Waits.takeDueEntries(one)
	defer runCallbacks(looked)
	switch {
	case unblocked != nil || len(due) == 0:
		return unblocked
	case !first && !c.client.isConnected():
		return errDisconnected
	}
	return c.tryKeys(due)
}

// isTransient reports whether an error says that nothing was done, and may be over soon.
func isTransient(err error) bool {
	e, ours := errors.AsType[*kv.Error](err)
	return ours && e.Outcome == kv.NotApplied && !slices.Contains(executor.RequestErrorCodes, e.Code)
}

// tryKeys asks the homes of keys for something, one after the other. Where there is nothing, the client
// stands in line from then on.
func (c *call) tryKeys(places []*waitEntry) error {
	for i, p := range places {
		err := c.requestForWaiter(p.homeKey, func() error { return c.tryKey(p) })
		if err != nil {
			c.server.Waits.markDueAgain(places[i:])
		}
		if err != nil || p.served && p.waiter.kind != kv.ItemStream {
			return err
		}
	}
	return nil
}

func (c *call) tryKey(p *waitEntry) error {
	answer, err := c.RunAtHome(p.homeKey, c.server.Waits.procedureArgs(p)...)
	if err != nil {
		return err
	}
	if at, stands := executor.DecodeWaitStatus(answer); stands {
		c.server.Waits.recordStatus(p, at)
		return nil
	}
	p.served = true
	p.waiter.replies.addReply(answer, p.waiter.kind)
	return nil
}

// waitForWakeup waits until the client is due somewhere, or until a time; zero: for ever. Commands that the client sends
// meanwhile are kept for later. The error says that it waits no more.
func (c *client) waitForWakeup(one *waiter, until time.Time) error {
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
		if c.conn.SetReadDeadline(until) != nil || c.server.conns.Closing() {
			return errDisconnected
		}
		if c.server.Waits.isDue(one) {
			return nil
		}
		err := c.readInput()
		late := errors.Is(err, os.ErrDeadlineExceeded)
		switch {
		case late && !until.IsZero() && !time.Now().Before(until):
			return nil
		case err != nil && !late:
			return errDisconnected
		}
	}
}

// interruptRead has a client that pauses see that it is due.
func (c *client) interruptRead() { _ = c.raw.SetReadDeadline(time.Unix(1, 0)) }

// isConnected reports whether the client has not closed its connection, which it may have done just now.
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

// keyCommand is a command as it concerns the one key under which it takes something then.
type keyCommand struct {
	key     kv.Key
	homeKey kv.Key // at whose home it is done
	args    [][]byte
}

// splitByKey splits a command into one command for each key. A repeated key counts once, except in a read of streams, where
// each occurrence has its own ID.
func (c *call) splitByKey(cmd *command.Spec) (all []keyCommand, err error) {
	if cmd.Blocking.Moves {
		site, err := c.client.commonHomeKey(c.keyNames(cmd))
		return []keyCommand{{c.Key(1), site, c.Args}}, err
	}
	at := cmd.Keys.Positions(c.Args)
	before, behind := slices.Clone(c.Args[:at[0]]), c.Args[at[len(at)-1]+1:]
	if cmd.Keys.CountAt > 0 {
		before[cmd.Keys.CountAt] = []byte("1")
	}
	if cmd.Keys.Streams {
		if before, err = queues.ReadCommandPrefix(&c.Call); err != nil {
			return nil, err
		}
	}
	seen, size := make(map[kv.Key]bool), 0
	for i, position := range at {
		key, after := c.Key(position), behind
		if cmd.Keys.Streams {
			after = behind[i : i+1]
		} else if seen[key] {
			continue
		}
		seen[key] = true
		all = append(all, keyCommand{key, key, slices.Concat(before, c.Args[position:position+1], after)})
		size += command.TotalLength(all[len(all)-1].args)
	}
	if len(all) == 1 {
		return all, nil
	}
	// Every part is sent with all options, and an option may be long.
	return all, c.client.reserveMemory(size)
}

// validateArgs returns what is wrong with the words of a command.
func (c *call) validateArgs(cmd *command.Spec) error {
	var one call
	one.copyFrom(c)
	one.Reply, one.store, one.coroutine = new(proto.Reply), new(command.KeyProbe), nil
	if err := cmd.Run(&one.Call); !errors.Is(err, command.ErrKeyNeeded) { // it would ask for a key
		return err
	}
	return nil
}

// runWithoutBlocking does a command that would wait, but may not: it answers nothing if it finds nothing.
func (c *call) runWithoutBlocking(cmd *command.Spec) error {
	if err := c.validateArgs(cmd); err != nil {
		return err
	}
	if site, err := c.client.commonHomeKey(c.keyNames(cmd)); err == nil {
		return c.ForwardToHome(site)
	}
	all, err := c.splitByKey(cmd)
	if err != nil {
		return err
	}
	if refused, err := c.checkConsumerGroups(all); refused || err != nil {
		return err
	}
	var got partialReplies
	for _, p := range all {
		answer, err := c.RunAtHome(p.homeKey, p.args...)
		if err != nil && len(got) == 0 {
			return err
		}
		if err != nil || got.addReply(answer, cmd.Blocking.Kind) {
			break
		}
	}
	if len(got) == 0 {
		c.WriteNullArray()
	}
	c.writeCombined(got)
	return nil
}

// checkConsumerGroups tries each part of an XREADGROUP on streams of several groups with an ID that delivers nothing. If
// a part fails, it replies with that error, before another part has delivered entries.
func (c *call) checkConsumerGroups(all []keyCommand) (refused bool, err error) {
	if len(all) < 2 || !c.IsOption(0, "XREADGROUP") {
		return false, nil
	}
	for _, p := range all {
		words := slices.Clone(p.args)
		words[len(words)-1] = queues.ProbeID(words[len(words)-1])
		answer, err := c.RunAtHome(p.homeKey, words...)
		if err != nil {
			return false, err
		}
		if proto.IsError(answer) {
			c.Buf = append(c.Buf, answer...)
			return true, nil
		}
	}
	return false, nil
}

// partialReplies are those of the parts of a command that have found something.
type partialReplies [][]byte

// addReply reports whether no other is needed: only of several streams all news are wanted.
func (a *partialReplies) addReply(answer []byte, kind kv.ItemKind) (enough bool) {
	if proto.IsNull(answer) {
		return false
	}
	if kind == kv.ItemStream && answer[0] != '-' {
		*a = append(*a, answer)
		return false
	}
	if len(*a) == 0 { // an error must not replace entries that XREADGROUP has delivered
		*a = partialReplies{answer}
	}
	return true
}

// writeCombined answers what the parts have found. The answers of several streams each begin with a header for one
// stream.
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
