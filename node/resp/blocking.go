package resp

import (
	"errors"
	"os"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/kv"
)

// This file has clients wait whose commands find nothing to take. Such a client is no request under
// way: its goroutine reads what it sends, as of any other client that is silent, and is interrupted
// when there may be something.

// maxBlockingKeys limits the keys of one blocking command. Each key costs a request to its home and one of the
// [waiting.Most] tickets there, which all clients share.
const maxBlockingKeys = 65_536

// wait does a command that waits if there is nothing for it.
func (c *call) wait(cmd *command) error {
	err := c.understood(cmd)
	if err == nil {
		err = c.client.ready(c.ctx) // which may choose the bucket
	}
	if err != nil {
		return err
	}
	all, err := c.parts(cmd)
	if err != nil {
		return err
	}
	if len(all) > maxBlockingKeys {
		return failf("a blocking command can wait for at most %d keys, but this one names %d: spread them over several connections",
			maxBlockingKeys, len(all))
	}
	at, _ := cmd.wait.place(c.args)
	until, _ := c.until(at) // it is understood
	if cmd.wait.patience == 0 {
		until, _ = c.untilMS(at)
	}
	if cmd.wait.kind == kv.ItemStream && len(all) > 1 {
		// In the lines each stream is read separately, which is not atomic and is not undone if another stream fails.
		if replied, err := c.tryWithoutWaiting(cmd, all[0].site, isNothing); replied || err != nil {
			return err
		}
	}
	return c.block(cmd, all, until)
}

// block has the client wait in the lines of its keys until it is served or its time is up.
func (c *call) block(cmd *command, all []part, until time.Time) error {
	one := c.server.Waits.begin(c.client, cmd.wait.kind, all)
	err := c.waitInLine(one, until)
	if errors.Is(err, errTimeIsUp) && cmd.wait.kind != kv.ItemStream && !c.server.Waits.isUnblocked(one) {
		err = c.popAtTimeout(cmd, all[0].site)
	}
	c.server.Waits.end(one, errors.Is(err, errTimeIsUp) && !c.server.Waits.isUnblocked(one))
	if errors.Is(err, errTimeIsUp) {
		c.nullArray()
		return nil
	}
	if errors.Is(err, errLeft) {
		c.client.quits = true
		return nil
	}
	return err
}

// popAtTimeout pops once more, without regard to the line, and returns errTimeIsUp if there is nothing. Silence does not
// prove that the keys are empty: the home may be paused or deposed, or may keep an element for a client whose node is paused.
func (c *call) popAtTimeout(cmd *command, site kv.Key) error {
	if !c.client.stands() {
		return errLeft
	}
	replied, err := c.tryWithoutWaiting(cmd, site, func(answer []byte) bool {
		return isNothing(answer) || isWrongType(answer) // as in Redis, a key that changes its type wakes nobody
	})
	if err == nil && !replied {
		return errTimeIsUp
	}
	return err
}

// tryWithoutWaiting runs a blocking command as in a transaction, and replies unless isEmpty holds for the reply.
func (c *call) tryWithoutWaiting(cmd *command, site kv.Key, isEmpty func(answer []byte) bool) (replied bool, err error) {
	begun := len(c.b)
	err = c.requestForWaiter(site, func() error { return c.takeNow(cmd) })
	if replied = err == nil && !isEmpty(c.b[begun:]); !replied {
		c.b = c.b[:begun]
	}
	return replied, err
}

// requestForWaiter runs a request of a blocked client, once few other blocked clients have one under way for the key.
func (c *call) requestForWaiter(site kv.Key, request func() error) error {
	c.outside = false
	return c.server.Waits.looks.patiently(c.ctx, site, func() error {
		return c.admitted(func() error {
			if !c.homed() {
				return c.homeless("who waits needs")
			}
			return request()
		})
	})
}

// Why a client waits no more.
var (
	errTimeIsUp = errors.New("the time is up")
	errLeft     = errors.New("the connection has ended")
)

// lookAgain is when a client looks again after that has failed.
const lookAgain = 500 * time.Millisecond

// waitInLine has the client look for something whenever there may be something.
func (c *call) waitInLine(one *waiter, until time.Time) error {
	for first := true; ; first = false {
		err := c.lookWhereDue(one, first)
		if len(one.got) > 0 {
			c.combine(one.got)
			return nil
		}
		if err != nil && (first || !passes(err)) {
			return err
		}
		over := func(at time.Time) bool { return !until.IsZero() && !at.Before(until) }
		if over(time.Now()) {
			return errTimeIsUp
		}
		pause := until
		if again := time.Now().Add(lookAgain); err != nil && !over(again) {
			pause = again
		}
		if err := c.client.pause(one, pause); err != nil {
			return err
		}
	}
}

// lookWhereDue has the client look where it is due.
func (c *call) lookWhereDue(one *waiter, first bool) error {
	due, looked, unblocked := c.server.Waits.due(one)
	defer tell(looked)
	switch {
	case unblocked != nil || len(due) == 0:
		return unblocked
	case !first && !c.client.stands():
		return errLeft
	}
	return c.lookAt(due)
}

// passes reports whether an error says that nothing was done, and may be over soon.
func passes(err error) bool {
	e, ours := errors.AsType[*kv.Error](err)
	return ours && e.Outcome == kv.NotApplied && !slices.Contains(ofRequest, e.Code)
}

// lookAt asks the homes of keys for something, one after the other. Where there is nothing, the client
// stands in line from then on.
func (c *call) lookAt(places []*place) error {
	for i, p := range places {
		err := c.requestForWaiter(p.site, func() error { return c.lookAtOne(p) })
		if err != nil {
			c.server.Waits.again(places[i:])
		}
		if err != nil || p.served && p.waiter.kind != kv.ItemStream {
			return err
		}
	}
	return nil
}

func (c *call) lookAtOne(p *place) error {
	answer, err := c.runAtOwner(p.site, c.server.Waits.words(p)...)
	if err != nil {
		return err
	}
	if at, stands := decodeStand(answer); stands {
		c.server.Waits.stands(p, at)
		return nil
	}
	p.served = true
	p.waiter.got.add(answer, p.waiter.kind)
	return nil
}

// pause waits until the client is due somewhere, or until a time; zero: for ever. Commands that the client sends
// meanwhile are kept for later. The error says that it waits no more.
func (c *client) pause(one *waiter, until time.Time) error {
	if c.flush() != nil {
		return errLeft
	}
	if cap(c.reply.b) > smallest {
		c.reply.b = nil
	}
	for {
		if err := c.grow(); err != nil {
			return err
		}
		if c.conn.SetReadDeadline(until) != nil || c.server.conns.Closing() {
			return errLeft
		}
		if c.server.Waits.isDue(one) {
			return nil
		}
		err := c.read()
		late := errors.Is(err, os.ErrDeadlineExceeded)
		switch {
		case late && !until.IsZero() && !time.Now().Before(until):
			return nil
		case err != nil && !late:
			return errLeft
		}
	}
}

// interrupt has a client that pauses see that it is due.
func (c *client) interrupt() { _ = c.raw.SetReadDeadline(time.Unix(1, 0)) }

// stands reports whether the client has not closed its connection, which it may have done just now.
func (c *client) stands() bool {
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
