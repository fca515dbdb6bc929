package resp

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// do answers one command of a connection.
func (c *client) do(args [][]byte) {
	called := new(call)
	called.init(c, args)
	called.reply = &c.reply
	called.answer()
}

// answer has the command done and answers its error, if there is one.
func (c *call) answer() {
	c.server.commands.Add(1)
	begun := len(c.b)
	if c.failed == nil {
		c.failed = c.guarded(c.run)
	}
	if c.failed != nil {
		c.b = c.b[:min(begun, len(c.b))] // the answers before are sent if the client has waited
		c.fail(c.failed)
		c.server.countFailure(c.failed)
	}
}

// run does the command, or has it wait for EXEC.
func (c *call) run() error {
	cmd, err := c.command()
	waits := c.client.transaction != nil
	switch {
	case err != nil && waits:
		if c.IsUnsupported() { // it fails for itself, as a command that does not fit its key
			return c.queue()
		}
		c.client.transaction.broken = true
		return err
	case err != nil:
		return err
	case waits && cmd.flags&noMulti == 0:
		return c.queue()
	}
	return c.carryOut(cmd)
}

// command finds the command in the table, if the client may do it.
func (c *call) command() (*command, error) {
	cmd, err := c.Lookup()
	switch {
	case err != nil:
		return nil, err
	case cmd.flags&noAuth == 0 && !c.client.known:
		return nil, c.client.stranger()
	case !c.resp3 && c.client.listening() > 0 && !slices.Contains(whileListening, cmd.name):
		return nil, failf("Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "+
			"are allowed in this context", cmd.name)
	}
	return cmd, nil
}

// whileListening are the commands of a client of RESP2 that listens to channels: it could
// not tell other answers from messages.
var whileListening = []string{"subscribe", "unsubscribe", "psubscribe", "punsubscribe", "ping", "quit", "reset"}

// carryOut does a command that may be done.
func (c *call) carryOut(cmd *command) error {
	if !c.entered {
		if err := c.may(cmd, c.client.bucket); err != nil {
			return err
		}
	}
	if cmd.flags&(reads|writes) == 0 {
		return cmd.run(&c.Call)
	}
	if _, waits := cmd.wait.place(c.args); waits && !c.queued {
		return c.wait(cmd)
	}
	return c.admitted(func() error {
		if cmd.flags&ordered != 0 && !c.homed() {
			return c.homeless("lists and streams need")
		}
		if cmd.wait != nil {
			return c.takeNow(cmd)
		}
		site, decided, err := c.decided(cmd)
		if err != nil {
			return err
		}
		if decided {
			// A home with a full disk cannot take over the group, and reads must go on.
			if err := c.atOwner(site); cmd.flags&(writes|decides) != 0 || !hasCode(err, kv.CodeDiskFull) {
				return err
			}
		}
		return cmd.run(&c.Call)
	})
}

// admitted does what concerns keys, once there is room for a request.
func (c *call) admitted(do func() error) error {
	if c.entered { // with others, whose bucket is ready
		return do()
	}
	if err := c.server.enter(); err != nil {
		return err
	}
	defer func() {
		if !c.outside {
			c.server.Leave()
		}
	}()
	if err := c.client.ready(c.ctx); err != nil {
		return err
	}
	return do()
}
