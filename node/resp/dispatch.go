package resp

import (
	"bytes"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/proto"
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
	case waits && cmd.Flags&command.NoMulti == 0:
		return c.queueCommand()
	}
	return c.routeCommand(cmd)
}

// resolveCommand finds the command in the table, if the client may do it.
func (c *call) resolveCommand() (*command.Spec, error) {
	cmd, err := c.Lookup()
	switch {
	case err != nil:
		return nil, err
	case cmd.Flags&command.NoAuth == 0 && !c.client.authenticated:
		return nil, c.client.unauthenticatedError()
	case !c.RESP3 && c.client.subscriptionCount() > 0 && !slices.Contains(subscriberCommands, cmd.Name):
		return nil, proto.Errorf("Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "+
			"are allowed in this context", cmd.Name)
	}
	return cmd, nil
}

// subscriberCommands are the commands of a client of RESP2 that listens to channels: it could
// not tell other answers from messages.
var subscriberCommands = []string{"subscribe", "unsubscribe", "psubscribe", "punsubscribe", "ping", "quit", "reset"}

// routeCommand does a command that may be done.
func (c *call) routeCommand(cmd *command.Spec) error {
	if !c.admitted {
		if err := c.authorizeCommand(cmd, c.client.bucket); err != nil {
			return err
		}
	}
	if cmd.Flags&(command.Reads|command.Writes) == 0 {
		return cmd.Run(&c.Call)
	}
	if _, waits := cmd.Blocking.TimeoutPosition(c.Args); waits && !c.queued {
		return c.runBlocking(cmd)
	}
	return c.withAdmission(func() error {
		if cmd.Flags&command.NeedsHome != 0 && !c.HasHomes() {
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
			if err := c.ForwardToHome(site); cmd.Flags&(command.Writes|command.RunsAtHome) != 0 || !proto.HasCode(err, kv.CodeDiskFull) {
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

// This file says where commands are done that concern several keys. Keys of one group have one
// home, which does the command in one step.

const errCrossGroup = proto.Error("ERR these keys are not in one group, and so do not change in one step: use a database from 8 on, " +
	"whose keys are all one group (redis://HOST:PORT/8), or give the keys one {tag} in their names")

// commonHomeKey returns the key at whose home all the named keys can be changed in one step: the only one,
// or that of their group.
func (c *client) commonHomeKey(names [][]byte) (kv.Key, error) {
	key := func(name []byte) kv.Key { return kv.Key{Bucket: c.bucket, Name: string(name)} }
	site := key(names[0])
	group, grouped := site.Group()
	for _, name := range names[1:] {
		if bytes.Equal(name, names[0]) {
			continue
		}
		if of, ok := key(name).Group(); !grouped || !ok || of != group {
			return kv.Key{}, errCrossGroup
		}
		site = group
	}
	return site, nil
}

// groupHomeKey is common for what may also want other keys of the group.
func (c *call) groupHomeKey(names [][]byte) (kv.Key, error) {
	site, err := c.client.commonHomeKey(names)
	if group, ok := site.Group(); ok {
		site = group
	}
	return site, err
}

// maxAtomicRead is the most keys of a read that runs at their home. A larger read would hold up the whole group, and
// might not end within the deadline of one request, so it reads each key separately.
const maxAtomicRead = 10_000

// chooseHome returns the key at whose home the command is to be done, if one decides about it. Commands
// that read or write several keys are atomic if these are one group.
func (c *call) chooseHome(cmd *command.Spec) (site kv.Key, yes bool, err error) {
	if cmd.Keys == command.OneKey {
		return c.Key(1), cmd.Flags&command.RunsAtHome != 0 || c.readsWatched(), nil
	}
	names := c.keyNames(cmd)
	if len(names) == 0 || cmd.Flags&command.NoScript != 0 {
		return site, false, nil
	}
	site, err = c.client.commonHomeKey(names)
	if cmd.Flags&command.RunsAtHome != 0 {
		return site, true, err
	}
	return site, err == nil && len(names) > 1 && (cmd.Flags&command.Writes != 0 || len(names) <= maxAtomicRead && c.HasHomes()), nil
}

// keyNames returns the words that are keys.
func (c *call) keyNames(cmd *command.Spec) (names [][]byte) {
	for _, at := range cmd.Keys.Positions(c.Args) {
		names = append(names, c.Args[at])
	}
	return names
}
