package resp

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// runCommand answers one command of a connection.
func (c *client) runCommand(args [][]byte) {
	called := new(call)
	called.init(c, args)
	called.Reply = &c.reply
	called.runAndReply()
}

// runAndReply has the command done and answers its error, if there is one.
func (c *call) runAndReply() {
	c.server.commands.Add(1)
	begun := len(c.Buf)
	if c.err == nil {
		c.err = c.Guard(c.runOrQueue)
	}
	if c.err != nil {
		c.Buf = c.Buf[:min(begun, len(c.Buf))] // the answers before are sent if the client has waited
		c.WriteError(c.err)
		c.server.countFailure(c.err)
	}
}

// runOrQueue does the command, or has it wait for EXEC.
func (c *call) runOrQueue() error {
	cmd, err := c.resolveCommand()
	waits := c.client.transaction != nil
	switch {
	case err != nil && waits:
		if c.IsUnsupported() { // it fails for itself, as a command that does not fit its key
			return c.queueCommand()
		}
		c.client.transaction.aborted = true
		return err
	case err != nil:
		return err
	case waits && cmd.Flags&NoMulti == 0:
		return c.queueCommand()
	}
	return c.routeCommand(cmd)
}

// resolveCommand finds the command in the table, if the client may do it.
func (c *call) resolveCommand() (*Spec, error) {
	cmd, err := c.Lookup()
	switch {
	case err != nil:
		return nil, err
	case cmd.Flags&NoAuth == 0 && !c.client.authenticated:
		return nil, c.client.unauthenticatedError()
	case !c.RESP3 && c.client.subscriptionCount() > 0 && !slices.Contains(subscriberCommands, cmd.Name):
		return nil, Errorf("Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "+
			"are allowed in this context", cmd.Name)
	}
	return cmd, nil
}

// subscriberCommands are the commands of a client of RESP2 that listens to channels: it could
// not tell other answers from messages.
var subscriberCommands = []string{"subscribe", "unsubscribe", "psubscribe", "punsubscribe", "ping", "quit", "reset"}

// routeCommand does a command that may be done.
func (c *call) routeCommand(cmd *Spec) error {
	if !c.admitted {
		if err := c.authorizeCommand(cmd, c.client.bucket); err != nil {
			return err
		}
	}
	if cmd.Flags&(Reads|Writes) == 0 {
		return cmd.Run(&c.Call)
	}
	if _, waits := cmd.Blocking.TimeoutPosition(c.Args); waits && !c.queued {
		return c.runBlocking(cmd)
	}
	return c.withAdmission(func() error {
		if cmd.Flags&NeedsHome != 0 && !c.HasHomes() {
			return c.noHomesError("lists and streams need")
		}
		if cmd.Blocking != nil {
			return c.runWithoutBlocking(cmd)
		}
		site, decided, err := c.chooseHome(cmd)
		if err != nil {
			return err
		}
		if decided {
			// A home with a full disk cannot take over the group, and reads must go on.
			if err := c.ForwardToHome(site); cmd.Flags&(Writes|RunsAtHome) != 0 || !HasCode(err, kv.CodeDiskFull) {
				return err
			}
		}
		return cmd.Run(&c.Call)
	})
}

// withAdmission does what concerns keys, once there is room for a request.
func (c *call) withAdmission(do func() error) error {
	if c.admitted { // with others, whose bucket is ready
		return do()
	}
	if err := c.server.awaitAdmission(); err != nil {
		return err
	}
	defer func() {
		if !c.leftAdmission {
			c.server.Leave()
		}
	}()
	if err := c.client.ensureDatabase(c.Ctx); err != nil {
		return err
	}
	return do()
}
