package resp

import (
	"slices"
	"strings"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
)

// do answers one command of a connection.
func (c *client) do(args [][]byte) {
	called := &call{reply: &c.reply, ctx: c.server.base, kv: c.server.KV, args: args, server: c.server, client: c}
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

// guarded does a part of the command. If that panics, the command fails, and the node goes
// on.
func (c *call) guarded(do func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			c.server.Log.Error("a command of a Redis client panicked",
				zap.String("command", lower(c.args[0])), zap.Any("panic", p), zap.Stack("stack"))
			err = failf("the node failed at this command: its log says where")
		}
	}()
	return do()
}

// run does the command, or has it wait for EXEC.
func (c *call) run() error {
	cmd, err := c.command()
	waits := c.client.transaction != nil
	switch {
	case err != nil && waits:
		if _, known := instead(c.named()); known { // it fails for itself, as a command that does not fit its key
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
	cmd := c.server.table.find(c.args)
	switch {
	case cmd == nil:
		return nil, c.unknown()
	case !cmd.takes(len(c.args)):
		return nil, wrongArity(c.spelled(cmd))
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
		return cmd.run(c)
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
		return cmd.run(c)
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

// spelled is the name of a command as errors write it.
func (c *call) spelled(cmd *command) string {
	if name := lower(c.args[0]); name != cmd.name {
		return name + "|" + cmd.name
	}
	return cmd.name
}

// named is the name of the command that the client wants, be it there or not: that of a
// subcommand has a stroke.
func (c *call) named() string {
	name := lower(c.args[0])
	if parent := c.server.table.byName[name]; parent != nil && len(parent.subs) > 0 && len(c.args) > 1 {
		name += "|" + lower(c.args[1])
	}
	return name
}

// ofClusters are commands that clients send to clusters of Redis.
var ofClusters = []string{"cluster", "asking", "readonly", "readwrite"}

// unknown is the error for a command that there is not.
func (c *call) unknown() error {
	if way, known := instead(c.named()); known {
		return failf("unknown command '%s': %s", c.named(), way)
	}
	if parent := c.server.table.byName[lower(c.args[0])]; parent != nil {
		return failf("unknown subcommand '%.128s'. Try %s HELP.", c.args[1], strings.ToUpper(parent.name))
	}
	if slices.Contains(ofClusters, lower(c.args[0])) {
		return failf("This instance has cluster support disabled")
	}
	var some strings.Builder
	for _, a := range c.args[1:] {
		if some.Len() > 128 {
			break
		}
		some.WriteString("'" + string(a[:min(len(a), 128)]) + "' ")
	}
	return failf("unknown command '%.128s', with args beginning with: %s", c.args[0], some.String())
}
