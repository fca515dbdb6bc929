package redis

import (
	"bytes"
	"slices"

	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/monitor"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// runCommand runs one command, appends its reply to the connection's buffer, and records its latency.
func (c *client) runCommand(args [][]byte) {
	bucket, queued := c.bucket, [][][]byte(nil) // the command may change both, and the slow log needs their old state
	if c.transaction != nil {
		queued = c.transaction.commands
	}
	cmd := new(call)
	cmd.init(c, args)
	cmd.Reply = &c.reply
	c.recorder.Reset(c.began)
	cmd.runAndReply()
	reply := c.reply.Buf[min(c.replyStart, len(c.reply.Buf)):]
	cmd.finishTrace(cmd.findErrorCode(reply))
	if cmd.kind == monitor.Untimed {
		return
	}
	var counts monitor.Counts
	counts[cmd.kind] = 1
	took, isSlow := c.observeLatency(&counts)
	cmd.counter.ObserveReply(args, reply, took)
	if isSlow {
		c.logSlow(cmd.Ctx, monitor.NewSlowEntry(c.server.table, args, queued), bucket, took)
	}
}

// runAndReply runs the command unless it has already failed. If there is an error, it replaces the command's
// reply with that error.
func (c *call) runAndReply() {
	start := len(c.Buf)
	if c.err == nil {
		c.err = c.Guard(c.runOrQueue)
	}
	if c.err != nil {
		// Drop the partial reply. The buffer may be shorter than start if a blocking command has flushed it.
		c.Buf = c.Buf[:min(start, len(c.Buf))]
		c.WriteError(c.err)
		c.server.countFailure(c.err)
	}
	c.finished = uint32(c.server.commands.Add(1))
}

// runOrQueue runs the command, or queues it if a transaction is open.
func (c *call) runOrQueue() error {
	cmd, err := c.resolveCommand()
	inTransaction := c.client.transaction != nil
	switch {
	case err != nil && inTransaction:
		c.client.transaction.aborted = true
		return err
	case err != nil:
		return err
	case inTransaction && cmd.Flags&command.NoMulti == 0:
		if err := c.checkQueuedQuota(cmd); err != nil {
			c.client.transaction.aborted = true
			return err
		}
		return c.queueCommand()
	}
	return c.routeCommand(cmd)
}

// resolveCommand looks up the command, and checks that the state of the connection allows it.
func (c *call) resolveCommand() (*command.Spec, error) {
	cmd, err := c.Lookup()
	switch {
	case err != nil:
		return nil, err
	case cmd.Flags&command.NoAuth == 0 && !c.client.authenticated && !c.passesWhileLoading(cmd):
		return nil, c.client.unauthenticatedError()
	case !c.RESP3 && c.client.subscriptionCount() > 0 && !slices.Contains(subscriberCommands, cmd.Name):
		return nil, proto.Errorf("Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "+
			"are allowed in this context", cmd.Name)
	}
	return cmd, nil
}

// subscriberCommands are the only commands allowed on a RESP2 connection that has subscriptions. The client
// could not distinguish other replies from messages.
var subscriberCommands = []string{
	"subscribe", "unsubscribe", "psubscribe", "punsubscribe", "ssubscribe", "sunsubscribe", "ping", "quit", "reset",
}

// routeCommand authorizes the command, and then either runs its handler on this node or forwards it to its
// keys' home, the replica that orders their writes.
func (c *call) routeCommand(cmd *command.Spec) error {
	if !c.admitted {
		if err := c.acceptCommand(cmd, c.client.bucket); err != nil {
			return err
		}
		c.sampleCommand()
	}
	if cmd.Flags&(command.Reads|command.Writes) == 0 {
		return cmd.Run(&c.Call)
	}
	if _, blocks := cmd.Blocking.TimeoutPosition(c.Args); blocks && !c.queued {
		return c.runBlocking(cmd)
	}
	return c.withAdmission(func() error {
		if cmd.Flags&command.NeedsHome != 0 && !c.HasHomes() {
			return c.client.noHomesError("lists and streams need")
		}
		if cmd.Blocking != nil {
			return c.runWithoutBlocking(cmd)
		}
		return c.runDataCommand(cmd)
	})
}

// acceptCommand authorizes a command, and then marks it for the latency metrics and samples its keys. Refused
// commands thus stay out of the slow log and the hot keys.
func (c *call) acceptCommand(cmd *command.Spec, bucket string) error {
	if err := c.authorizeCommand(cmd, bucket); err != nil {
		return err
	}
	if err := c.checkModeAllows(cmd); err != nil {
		return err
	}
	if c.client.tracking != nil {
		c.trackCommand(cmd, bucket)
	}
	c.kind = monitor.KindOf(cmd)
	if hotkeys.ShouldSample() {
		monitor.RecordKeys(c.server.HotKeys, cmd, c.Args, bucket)
	}
	c.counter = c.server.commandStats.CountCall(cmd)
	return nil
}

// withAdmission waits until the node's limit on concurrent requests admits the command, makes sure that the
// client's bucket exists, and calls the function do.
func (c *call) withAdmission(do func() error) error {
	if c.admitted { // the whole batch was admitted together, and its bucket exists
		return do()
	}
	c.slotUser = c.client.user()
	if err := c.server.awaitAdmission(c.Ctx, c.slotUser); err != nil {
		return err
	}
	defer func() {
		if !c.leftAdmission {
			c.server.Leave(c.slotUser)
		}
	}()
	if err := c.client.ensureDatabase(c.Ctx); err != nil {
		return err
	}
	return do()
}

// errCrossGroup is the error for keys of several groups, unless the client is a cluster client.
const errCrossGroup = proto.Error("CROSSSLOT these keys are not in one group, so they cannot be used together atomically: " +
	txn.OneGroupAdvice + ", or put the same {tag} in all key names")

// commonHomeKey returns the key by which a command is routed to the one replica (home) that can change all
// named keys atomically. For a single name, it returns that name's key. For several names, it returns the key
// that represents their atomic group, or an error if they are not in one group.
func (c *client) commonHomeKey(names [][]byte) (kv.Key, error) {
	key := func(name []byte) kv.Key { return kv.Key{Bucket: c.bucket, Name: string(name)} }
	homeKey := key(names[0])
	group, grouped := homeKey.Group()
	for _, name := range names[1:] {
		if bytes.Equal(name, names[0]) {
			continue
		}
		if of, ok := key(name).Group(); !grouped || !ok || of != group {
			if c.isClusterClient() {
				return kv.Key{}, errCrossSlot
			}
			return kv.Key{}, errCrossGroup
		}
		homeKey = group
	}
	return homeKey, nil
}

// groupHomeKey returns the key by which a script is routed. If the named keys belong to a group of keys that
// can change together atomically, the result stands for the whole group. Unlike commonHomeKey, this holds
// even for a single name, because a script may also use keys that it did not list.
func (c *call) groupHomeKey(names [][]byte) (kv.Key, error) {
	homeKey, err := c.client.commonHomeKey(names)
	if group, ok := homeKey.Group(); ok {
		homeKey = group
	}
	return homeKey, err
}

// keyNames returns the arguments that are keys.
func (c *call) keyNames(cmd *command.Spec) (names [][]byte) {
	positions := cmd.Keys.Positions(c.Args)
	names = slices.Grow(names, len(positions))
	for _, at := range positions {
		names = append(names, c.Args[at])
	}
	return names
}
