package redis

import (
	"bytes"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// maxTransactionBytes limits the encoded commands of a transaction that is sent to the home of its keys.
const maxTransactionBytes = 16 << 20

var transactionCommands = []command.Spec{
	{
		Name: "discard", Arity: 1, Flags: command.Fast | command.NoScript | command.NoMulti, Run: onConnection(handleDiscard),
		Summary: "Discards the commands queued since MULTI.",
	},
	{
		Name: "exec", Arity: 1, Flags: command.NoScript | command.NoMulti, Run: onConnection(handleExec),
		Summary: "Runs the commands queued since MULTI.",
		Differs: "A transaction that cannot be atomic is refused: see [below](#transactions).",
	},
	{
		Name: "multi", Arity: 1, Flags: command.Fast | command.NoScript | command.NoMulti, Run: onConnection(handleMulti),
		Summary: "Starts a transaction. Commands are queued until EXEC.",
	},
	{
		Name: "unwatch", Arity: 1, Flags: command.Fast | command.NoScript, Run: onConnection(handleUnwatch),
		Summary: "Stops watching all keys.",
	},
	{
		Name: "watch", Syntax: "key [key ...]", Arity: -2, Flags: command.Fast | command.NoScript | command.NoMulti | command.NeedsRead,
		Keys: command.AllKeys, Run: onConnection(handleWatch), Summary: "Makes the next EXEC fail if one of the keys changes.",
		Differs: "The keys must belong to one group.",
	},
}

// transaction holds the commands that are queued between MULTI and EXEC.
type transaction struct {
	commands [][][]byte
	size     int  // bytes of the redis-memory budget reserved for the commands
	aborted  bool // a command was rejected while being queued, so EXEC must fail
	selects  bool // a SELECT is queued, so later commands may use another database

	watched *watchSet // the client's watched keys, moved here when it leaves MULTI mode; nil if none
}

func handleMulti(c *call) error {
	if c.client.transaction != nil {
		return proto.Errorf("MULTI calls can not be nested")
	}
	c.client.transaction = new(transaction)
	c.WriteOK()
	return nil
}

// queueCommand adds a copy of the command to the open transaction.
func (c *call) queueCommand() error {
	t := c.client.transaction
	size := 64
	for _, a := range c.Args {
		size += len(a) + 24
	}
	if err := c.server.reserveMemory(&c.client.memory, size); err != nil {
		t.aborted = true
		return err
	}
	t.size += size
	args := make([][]byte, len(c.Args))
	for i, a := range c.Args {
		args[i] = slices.Clone(a)
	}
	t.commands = append(t.commands, args)
	c.WriteStatus("QUEUED")
	return nil
}

// checkQueuedQuota refuses to queue a command that the database's quota would refuse. As in Redis, EXEC then fails, so that
// a transaction cannot delete a key and fail to write its replacement.
func (c *call) checkQueuedQuota(cmd *command.Spec) error {
	t := c.client.transaction
	if t.selects = t.selects || cmd.Name == "select"; t.selects || c.server.CheckQuota == nil || !cmd.NeedsSpace() {
		return nil
	}
	return c.server.CheckQuota(c.client.bucket)
}

// endTransaction closes the open transaction and returns it, or returns nil if there is none. Closing a
// transaction also unwatches all keys.
func (c *client) endTransaction() *transaction {
	t := c.transaction
	if t != nil {
		c.server.memory.Release(&c.memory, t.size)
		t.watched, c.transaction = c.stopWatching(), nil
	}
	return t
}

func handleDiscard(c *call) error {
	if c.client.endTransaction() == nil {
		return proto.Errorf("DISCARD without MULTI")
	}
	c.WriteOK()
	return nil
}

func handleExec(c *call) error {
	t := c.client.endTransaction()
	switch {
	case t == nil:
		return proto.Errorf("EXEC without MULTI")
	case t.aborted:
		return proto.Error("EXECABORT Transaction discarded because of previous errors.")
	}
	calls := make([]call, len(t.commands))
	for i := range calls {
		calls[i].copyFrom(c)
		calls[i].Args, calls[i].queued = t.commands[i], true
	}
	c.client.refreshBucket()
	homeKey, err := c.transactionHomeKey(t)
	switch {
	case err == nil:
		return c.execInGroup(homeKey, calls, t.watched)
	case t.watched == nil && c.countDataCommands(calls) <= 1:
		c.execHere(calls)
		return nil
	}
	if _, unusable := c.server.checkBucket(c.client.bucket); unusable != nil {
		return unusable
	}
	return err
}

const errNotAtomic = proto.Error("ERR nothing was done, because the transaction cannot be atomic: change at most 16 MiB, keep values " +
	"within the bucket's max_value, and send SELECT and commands on a whole database outside of MULTI")

// countDataCommands returns how many commands of a transaction read or write keys.
func (c *call) countDataCommands(calls []call) (n int) {
	for i := range calls {
		if c.server.table.Find(calls[i].Args).Flags&(command.Reads|command.Writes) != 0 {
			n++
		}
	}
	return n
}

// transactionHomeKey returns the key by which a transaction is routed to the one replica (home) that can run
// all of it atomically. It returns an error if there is no such replica.
func (c *call) transactionHomeKey(t *transaction) (kv.Key, error) {
	var names [][]byte
	if w := t.watched; w != nil {
		if w.bucket != c.client.bucket {
			return kv.Key{}, errNotAtomic
		}
		names = slices.Clone(w.names)
	}
	runs, scans := false, false
	for _, args := range t.commands {
		cmd, concerned := c.server.table.FindWithKeys(args)
		switch {
		case cmd != nil:
		case c.usesWholeGroup(args):
			cmd, concerned = c.server.table.Find(args), [][]byte{[]byte(groupKey(c.client.bucket).Name)}
			scans = scans || cmd.Flags&command.ScansKeys != 0
		default:
			return kv.Key{}, errNotAtomic
		}
		names, runs = append(names, concerned...), runs || mayUseUnnamedKeys(cmd)
	}
	if scans {
		// If the listing fails, the transaction most likely fails too. It must not lose its atomicity instead.
		if keys, _, _ := c.measureGroup(c.client.bucket, nil, maxLockedKeys); keys > maxLockedKeys {
			return kv.Key{}, errNotAtomic
		}
	}
	switch {
	case len(names) == 0:
		return kv.Key{}, errNotAtomic
	case runs:
		return c.groupHomeKey(names)
	}
	return c.client.commonHomeKey(names)
}

func mayUseUnnamedKeys(cmd *command.Spec) bool {
	return cmd.Keys.Sorts || strings.HasPrefix(cmd.Name, executor.NameEval)
}

// usesWholeGroup reports whether a command names no keys, but can only use those of the selected database, which is one
// key group. Examples are FLUSHDB and a script that declares no keys.
func (c *call) usesWholeGroup(args [][]byte) bool {
	cmd := c.server.table.Find(args)
	if !kv.IsOneGroup(c.client.bucket) || c.client.lacksHomes() {
		return false
	}
	continuesScan := cmd.Flags&command.Iterates != 0 && string(args[1]) != "0" // the home cannot load a cursor
	listsKeys := cmd.Flags&(command.ScansKeys|command.NoScript) == command.ScansKeys && !continuesScan
	return listsKeys || strings.HasPrefix(cmd.Name, executor.NameEval)
}

const errTransactionReply = proto.Error("OOM command skipped: the replies of this transaction exceed redis-memory, split it")

// execHere runs a transaction on this node. At most one of its commands may use keys, and that command is refused unless it is
// atomic by itself.
func (c *call) execHere(calls []call) {
	start := len(c.Buf)
	c.WriteArray(len(calls))
	for i := range calls {
		if len(c.Buf)-start > c.server.HeldBytes {
			c.WriteError(errTransactionReply)
		} else {
			calls[i].runAndReply()
		}
	}
}

// In a linearizable bucket, a transaction on one key or one atomic group of keys is sent as a single request
// to the replica that orders their writes. That replica also checks the watched keys, so no write can come
// between the check and the commit.

// watchSet holds the keys that a client has watched with WATCH.
type watchSet struct {
	bucket string
	names  [][]byte
	states []byte // the keys' states at the time of WATCH, as their home has encoded them

	index    map[string]bool // the watched key names, for fast lookup
	reserved int             // bytes of the redis-memory budget reserved for the watched keys
}

// watchOverhead is the approximate memory of a watched key apart from the two copies of its name.
const watchOverhead = 64

// hasKey reports whether a key is watched. The receiver may be nil.
func (w *watchSet) hasKey(name []byte) bool { return w != nil && w.index[string(name)] }

// addKeys adds keys and the digests of their states.
func (w *watchSet) addKeys(names [][]byte, states []byte) {
	w.names, w.states = append(w.names, names...), append(w.states, states...)
	for _, name := range names {
		w.index[string(name)] = true
	}
}

// stopWatching forgets the watched keys, and returns them. It returns nil if there were none.
func (c *client) stopWatching() *watchSet {
	w := c.watched
	if w != nil {
		c.server.memory.Release(&c.memory, w.reserved)
		c.watched = nil
	}
	return w
}

func handleWatch(c *call) error {
	w := c.client.watched
	if c.client.transaction != nil {
		return proto.Errorf("WATCH inside MULTI is not allowed")
	}
	if w != nil && w.bucket != c.client.bucket {
		return proto.Errorf("keys in another database are being watched: run UNWATCH first")
	}
	var names [][]byte
	for _, name := range c.Args[1:] {
		if !w.hasKey(name) { // a repeated WATCH keeps the key's original state digest
			names = append(names, bytes.Clone(name))
		}
	}
	if len(names) == 0 {
		c.WriteOK()
		return nil
	}
	return c.withAdmission(func() error { return c.watchKeys(names) })
}

// watchKeys fetches a digest of each named key's state from the replica that orders its writes, and adds the
// keys to the client's watch set.
func (c *call) watchKeys(names [][]byte) error {
	if !c.HasHomes() {
		return c.client.noHomesError("WATCH needs")
	}
	homeKey, err := c.client.commonHomeKey(names)
	w := c.client.watched
	if w == nil {
		w = &watchSet{bucket: c.client.bucket, index: map[string]bool{}}
	} else if err == nil { // all watched keys must be in one group, so compare a new key with an old one
		_, err = c.client.commonHomeKey([][]byte{w.names[0], names[0]})
	}
	if err != nil {
		return err
	}
	size := 2*command.TotalLength(names) + watchOverhead*len(names)
	if err := c.server.reserveMemory(&c.client.memory, size); err != nil {
		return err
	}
	states, err := c.RunAtHome(homeKey, append([][]byte{[]byte(executor.ProcWatch)}, names...)...)
	if err != nil {
		c.server.memory.Release(&c.client.memory, size)
		return err
	}
	w.addKeys(names, states)
	w.reserved += size
	c.client.watched = w
	c.WriteOK()
	return nil
}

func handleUnwatch(c *call) error {
	c.client.stopWatching()
	c.WriteOK()
	return nil
}

// readsWatched reports whether the command only reads a watched key. Such a read must go to the key's home,
// the replica that orders its writes, because other replicas may show a write that is never committed.
func (c *call) readsWatched() bool {
	w := c.client.watched
	if w == nil || w.bucket != c.client.bucket {
		return false
	}
	cmd, key := c.server.table.FindWithOneKey(c.Args)
	return key != nil && cmd.Flags&(command.Reads|command.NoScript) == command.Reads && w.hasKey(key)
}

// execInGroup runs a transaction atomically at the one replica that orders the writes of all its keys.
// Commands without keys, such as PUBLISH, run on this node afterwards.
func (c *call) execInGroup(homeKey kv.Key, calls []call, w *watchSet) error {
	args := [][]byte{[]byte(executor.ProcExec), nil}
	if w != nil {
		args[1] = executor.Procedure{Args: append([][]byte{w.states}, w.names...)}.Encode()
	}
	size := 0
	for i := range calls {
		one := &calls[i]
		if _, names := c.server.table.FindWithKeys(one.Args); len(names) == 0 && !c.usesWholeGroup(one.Args) {
			continue
		}
		cmd := c.server.table.Find(one.Args)
		if err := one.acceptCommand(cmd, homeKey.Bucket); err != nil { // such as a token's role or rate limit
			return err
		}
		var script *lua.Script
		one.Args, script, one.err = one.argsForHome(cmd)
		one.noteScript(script)
		// Stop encoding once the transaction is too large to send. Continuing would needlessly copy a
		// script's source for every EVALSHA.
		if one.admitted = one.err == nil; one.admitted && size <= maxTransactionBytes {
			args = append(args, executor.Procedure{RESP3: c.RESP3, Args: one.Args}.Encode())
			size += len(args[len(args)-1])
			c.noteScript(script)
		}
	}
	// args holds only its two header fields, so there is no command to send. Return before withAdmission,
	// which has the side effect of creating the bucket for the client's Redis database.
	if w == nil && len(args) == 2 {
		c.execHere(calls)
		return nil
	}
	return c.withAdmission(func() error {
		if size > maxTransactionBytes {
			return errNotAtomic
		}
		if !c.HasHomes() {
			return c.execWithoutHomes(calls, w)
		}
		return c.execAtHome(calls, homeKey, args)
	})
}

// execWithoutHomes runs a transaction in a database that is not linearizable, unless it needs more atomicity than one command.
func (c *call) execWithoutHomes(calls []call, w *watchSet) error {
	if w != nil || c.countDataCommands(calls) > 1 {
		return c.client.noHomesError("transactions need")
	}
	c.execHere(calls)
	return nil
}

// execAtHome sends an encoded transaction to its keys' home (the replica that orders their writes), and
// writes the reply of EXEC. Commands that were not sent get their reply on this node.
func (c *call) execAtHome(calls []call, key kv.Key, args [][]byte) error {
	if key.Bucket != c.client.bucket {
		return proto.Error("TRYAGAIN nothing was done, because another node has just created the database in a different bucket")
	}
	reply, err := c.RunAtHome(key, args...)
	if command.IsTooLarge(err) {
		return errNotAtomic
	}
	if err != nil {
		return err
	}
	rd := wire.NewReader(reply)
	if !rd.Bool() { // a watched key has changed
		c.WriteNullArray()
		return nil
	}
	c.WriteArray(len(calls))
	for i := range calls {
		if !calls[i].admitted {
			calls[i].runAndReply()
			continue
		}
		c.server.commands.Add(1)
		c.Buf = append(c.Buf, rd.Bytes(executor.MaxProcedureBytes)...)
	}
	return rd.Err()
}

// argsForHome returns the command's arguments in a form that another node can run. For EVALSHA they contain
// the script's source, which that node may not know. The returned script is nil unless the command is EVAL or
// one of its variants.
func (c *call) argsForHome(cmd *command.Spec) ([][]byte, *lua.Script, error) {
	if !strings.HasPrefix(cmd.Name, executor.NameEval) {
		return c.Args, nil, nil
	}
	e, err := c.resolveScript()
	if err != nil {
		return c.Args, nil, err
	}
	return e.ArgsWithSource(), e.Script, nil
}
