package redis

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/datatypes"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// This file chooses where a command runs, so that it takes effect atomically or reads one committed version. The
// client's node is cheaper than the key's home, and is tried first where it can succeed: see storage.go.

// runDataCommand runs a command that reads or writes keys, and does not block.
func (c *call) runDataCommand(cmd *command.Spec) error {
	switch {
	case c.client.isClusterClient() && isKeyListing(cmd):
		return c.runClusterListing(cmd)
	case c.tryGet():
		return nil
	case cmd.Flags&(command.NoScript|command.Iterates) != 0: // a script finds its home itself
		return c.runHere(cmd, separateRequests)
	case cmd.Flags&command.ScansKeys != 0:
		return c.runOnDatabase(cmd)
	case cmd.Keys.Sorts:
		return c.runOnGroup(cmd)
	case cmd.Keys == command.OneKey:
		return c.runOnKey(cmd, c.Args[1])
	}
	return c.runOnKeys(cmd, c.keyNames(cmd))
}

// runOnKeys runs a command that names any number of keys.
func (c *call) runOnKeys(cmd *command.Spec, names [][]byte) error {
	switch len(names) {
	case 0:
		return c.runHere(cmd, separateRequests)
	case 1:
		return c.runOnKey(cmd, names[0])
	}
	homeKey, err := c.client.commonHomeKey(names)
	switch {
	case err != nil && c.client.isClusterClient() && slices.Contains(splitBySlot, cmd.Name) && !c.queued:
		return c.runHere(cmd, separateRequests) // checkSameSlot has found that the keys share a slot
	case err != nil:
		return err
	case cmd.Flags&(command.Writes|command.RunsAtHome) != 0:
		return c.ForwardToHome(homeKey)
	case c.HasHomes():
		return c.readGroup(cmd, homeKey, len(names))
	}
	return c.runHere(cmd, separateRequests) // the command names one key several times
}

// runOnGroup runs a command that may use any key in the group of the keys that it names.
func (c *call) runOnGroup(cmd *command.Spec) error {
	homeKey, err := c.groupHomeKey(c.keyNames(cmd))
	if err != nil {
		return err
	}
	return c.ForwardToHome(homeKey)
}

var errCommandTooLarge = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: fmt.Sprintf("one command may change at most %d MiB, names included: split the change", coordinator.ObjectBytes>>20),
}

// runOnKey runs a command that names one key.
func (c *call) runOnKey(cmd *command.Spec, name []byte) error {
	mode := oneWrite
	if !c.HasHomes() {
		mode = separateRequests
	} else if cmd.Flags&command.Writes == 0 {
		mode = readsOnly
	}
	isLargeWrite := mode == oneWrite && len(c.Args) > command.ArgsPerPart // its handler writes several times
	if cmd.Flags&command.RunsAtHome == 0 && !isLargeWrite && !c.readsWatched() {
		if err := c.runHere(cmd, mode); !errors.Is(err, command.ErrNeedsHome) {
			return err
		}
	}
	key := kv.Key{Bucket: c.client.bucket, Name: string(name)}
	if mode == readsOnly && cmd.Flags&command.RunsAtHome == 0 {
		return c.readBusyKey(cmd, key)
	}
	if command.TotalLength(c.Args[2:]) > coordinator.MaxStepBytes {
		return errCommandTooLarge
	}
	return c.ForwardToHome(key)
}

// runHere runs a command's handler on this node. If it returns [command.ErrNeedsHome], the handler has left no trace.
func (c *call) runHere(cmd *command.Spec, mode accessMode) error {
	if mode == readsOnly && c.attempt == nil {
		c.attempt = new(readAttempt)
	}
	start := len(c.Buf)
	c.access = mode
	err := cmd.Run(&c.Call)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, command.ErrNeedsHome) && c.access == written:
		return errSecondStep
	case errors.Is(err, command.ErrNeedsHome), mode == readsOnly && message.IsChanged(err):
		c.discardReply(start)
		return command.ErrNeedsHome
	case cmd.Flags&command.Writes != 0:
		return c.explainPartialFailure(err)
	}
	return err
}

// discardReply drops what the handler has written from the given position on, and frees the memory that it has reserved.
func (c *call) discardReply(start int) {
	c.Buf = c.Buf[:start]
	if c.attempt != nil {
		reserved := c.attempt.reserved.Swap(0)
		c.client.reserved.Add(-reserved)
		c.server.memory.Release(&c.client.memory, int(reserved))
	}
}

// explainPartialFailure keeps a command of several steps, like FLUSHALL, from claiming that it
// had no effect once a step has been applied.
func (c *call) explainPartialFailure(err error) error {
	if c.progressed && proto.MeansNotApplied(err) {
		return &kv.Error{Code: kv.CodeTimeout, Outcome: kv.Unknown, Message: "only a part of the command failed: " + err.Error()}
	}
	return err
}

const (
	// maxAtomicRead is the number of keys or items above which a read at their home counts as slow. It then gets the
	// longest timeout, and a read of that many keys is first tried without the home.
	maxAtomicRead = 10_000
	// maxLockedKeys limits the keys that a command reads or lists while it blocks their group.
	maxLockedKeys = 100_000
	// readKeyBytes is the memory with which a read on the client's node remembers the version and the result of a key.
	readKeyBytes = 160
)

const (
	errKeepsChanging    = proto.Error("TRYAGAIN the data changed while it was read, and its home has a full disk: try again")
	errLargeReadChanged = proto.Error("TRYAGAIN the keys changed while they were read: try again, or name at most 100,000 keys and 16 MiB")
	errListingTooLarge  = proto.Error("ERR the command cannot visit more than 100,000 keys atomically: use SCAN, or begin the pattern of " +
		"KEYS with a longer prefix")
)

// readBusyKey runs a read of a key that is watched, or has changed while the command read it on this node.
func (c *call) readBusyKey(cmd *command.Spec, key kv.Key) error {
	err := c.readAtHome(key, c.attempt != nil && c.attempt.snapshot.Records() > maxAtomicRead)
	if !coordinator.IsDiskFull(err) { // a replica with a full disk cannot become the home, but reads must go on
		return err
	}
	if err = c.readTwice(cmd); errors.Is(err, command.ErrNeedsHome) {
		return errKeepsChanging
	}
	return err
}

// readGroup runs a read of several keys of one group.
func (c *call) readGroup(cmd *command.Spec, homeKey kv.Key, keys int) error {
	mayLock := keys <= maxLockedKeys && command.TotalLength(c.Args) <= coordinator.MaxStepBytes
	if mayLock && keys <= maxAtomicRead {
		return c.readBusyKey(cmd, homeKey)
	}
	if err := c.Reserve(keys * readKeyBytes); err != nil {
		return err
	}
	if err := c.readTwice(cmd); !errors.Is(err, command.ErrNeedsHome) {
		return err
	}
	if !mayLock {
		return errLargeReadChanged
	}
	return c.readAtHome(homeKey, true)
}

// readTwice runs a read two times on this node. If no key differs between the runs, all keys had these versions at the
// moment between them. Otherwise it returns [command.ErrNeedsHome].
func (c *call) readTwice(cmd *command.Spec) error {
	start := len(c.Buf)
	c.attempt = nil
	if err := c.runHere(cmd, readsOnly); err != nil {
		return err
	}
	c.discardReply(start)
	return c.runHere(cmd, readsOnly)
}

// readAtHome runs the command, which only reads, under the lock of its key or key group. First it waits for the pause
// that the client owes to writers after its last such read.
func (c *call) readAtHome(homeKey kv.Key, isSlow bool) error {
	if wait := time.Until(time.Unix(0, c.client.nextHomeRead.Load())); wait > 0 {
		c.coroutine.Detach()
		select {
		case <-time.After(wait):
		case <-c.Ctx.Done():
			return c.Ctx.Err()
		}
	}
	if c.access = readsOnly; isSlow {
		c.timeout = coordinator.MaxTimeout
	}
	reply, pause, err := executor.ReadAtHome(c.Args, c.server.HeldBytes, func(args ...[]byte) ([]byte, error) {
		return c.RunAtHome(homeKey, args...)
	})
	if pause > 0 {
		c.client.nextHomeRead.Store(time.Now().Add(pause).UnixNano())
	}
	c.Buf = append(c.Buf, reply...)
	return err
}

// runOnDatabase runs a command that visits all keys. An ordinary listing could show a concurrently renamed key twice
// or not at all, so the command runs at the home if the database is one key group.
func (c *call) runOnDatabase(cmd *command.Spec) error {
	if c.queued && !c.server.isOneGroup(c.client.bucket) {
		return errNotAtomic
	}
	if cmd.Flags&command.Writes != 0 {
		return c.runHere(cmd, separateRequests) // see emptyBucket
	}
	if cmd.Name == "dbsize" {
		c.coroutine.Detach()
		if n, ok, err := c.server.KV.CountKeys(c.Ctx, c.Options(), c.client.bucket); ok || err != nil {
			c.WriteInt(int64(n))
			return err
		}
	}
	var pattern []byte
	if len(c.Args) > 1 {
		pattern = c.Args[1]
	}
	limit := maxLockedKeys
	if cmd.Name == "randomkey" { // it reads a single page
		limit = 0
	}
	keys, isGroup, err := c.measureGroup(c.client.bucket, pattern, limit)
	if err != nil {
		return err
	}
	if keys > limit {
		return errListingTooLarge
	}
	if isGroup {
		if err := c.readAtHome(groupKey(c.client.bucket), keys > maxAtomicRead); !coordinator.IsDiskFull(err) {
			return err
		}
	}
	return c.runHere(cmd, separateRequests)
}

// measureGroup reports whether a bucket is linearizable and one key group. If so, it counts the keys that a listing
// by the pattern visits, but stops once they exceed the limit. A limit of 0 skips the count.
func (c *call) measureGroup(bucket string, pattern []byte, limit int) (keys int, isGroup bool, err error) {
	if !c.server.isOneGroup(bucket) {
		return 0, false, nil
	}
	l := coordinator.List{Bucket: bucket, Prefix: proto.LiteralPrefix(pattern), Limit: coordinator.MaxList}
	for more := limit > 0; more; more = l.After != "" && keys <= limit {
		page, err := c.List(l)
		if err != nil {
			return 0, true, err
		}
		keys, l.After = keys+len(page.Keys), page.Next
	}
	return keys, true, nil
}

// isOneGroup reports whether all keys of a bucket can change together atomically.
func (s *Server) isOneGroup(bucket string) bool {
	e, _ := s.Properties.Table().Get(bucket)
	return e.HasHomes && kv.IsOneGroup(bucket)
}

// groupKey returns the key by which commands on a whole bucket are routed, if the bucket is one key group.
func groupKey(bucket string) kv.Key { return kv.Key{Bucket: bucket}.Log() }

// emptyBucket deletes all keys of a bucket, atomically if they are one key group. A full disk may have no room for that step,
// but must be able to free space. The keys are then deleted one by one, and a last step deletes those that were renamed meanwhile.
func (c *call) emptyBucket(bucket string) error {
	if !c.server.isOneGroup(bucket) {
		return datatypes.DeleteAllKeys(&c.Call, bucket)
	}
	if isFull, err := c.flushAtHome(bucket); !isFull {
		return err
	}
	if err := datatypes.DeleteAllKeys(&c.Call, bucket); err != nil {
		return err
	}
	if isFull, err := c.flushAtHome(bucket); !isFull {
		return err
	}
	return nil
}

// flushAtHome deletes all keys of a bucket atomically. If isFull is true, nothing was deleted, because a disk is full.
func (c *call) flushAtHome(bucket string) (isFull bool, err error) {
	reply, err := c.RunAtHome(groupKey(bucket), []byte("flushdb"))
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.Unknown {
		// The flush may still run later. Do not report a full disk, or the caller would delete the keys itself
		// and report success, and the late flush would delete newer keys.
		return false, err
	}
	if (err == nil && proto.IsError(reply)) || command.IsTooLarge(err) {
		return false, newFlushTooLargeError(bucket)
	}
	c.progressed = c.progressed || err == nil
	return proto.HasCode(err, kv.CodeDiskFull), err
}

func newFlushTooLargeError(bucket string) error {
	return proto.Errorf("the database is too large to be emptied atomically (over 100,000 keys or 16 MiB of names, "+
		"or more than memory-limit allows): delete its keys with SCAN and UNLINK, or run %s",
		shell.Command("starling bucket delete %s --with-keys", bucket))
}
