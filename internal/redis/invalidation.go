package redis

import (
	"bytes"
	"cmp"

	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// invalidationChannel is the channel on which RESP2 clients receive invalidations.
const invalidationChannel = "__redis__:invalidate"

// trackCommand runs before each authorized command of a connection that has tracking on.
func (c *call) trackCommand(cmd *command.Spec, bucket string) {
	switch t := c.client.tracking; {
	case cmd.Flags&(command.Reads|command.Writes) == command.Reads, cmd.Keys == scriptKeys && cmd.Flags&command.NoScript != 0:
		isSkipped := (t.options.optIn && !t.isExcepted) || (t.options.optOut && t.isExcepted)
		if !isSkipped {
			t.session.Track(bucket, c.keyNames(cmd))
		}
	case cmd.Flags&command.Writes == 0, t.options.redirect != nil:
	// The replicas may report a write after its reply, and the client would read its own older value from the cache.
	case cmd.Flags&command.ScansKeys != 0:
		writeInvalidation(&t.ownWrites, nil)
	default:
		if names := t.session.SelectTracked(bucket, c.keyNames(cmd)); len(names) > 0 {
			writeInvalidation(&t.ownWrites, names)
		}
	}
}

// hasCachingException reports whether CLIENT CACHING applies to the next command.
func (c *client) hasCachingException() bool { return c.tracking != nil && c.tracking.isExcepted }

// endCachingException runs after each command, whose args are nil if it could not be parsed.
func (c *client) endCachingException(args [][]byte) {
	if c.hasCachingException() && c.transaction == nil {
		c.tracking.isExcepted = len(args) > 0 && bytes.EqualFold(args[0], []byte("client"))
	}
}

// finishBatch sends the remaining replies of a batch, and the invalidations that must follow them.
func (c *client) finishBatch() error {
	if t := c.tracking; t != nil {
		if c.reply.RESP3 {
			c.reply.Buf = append(c.reply.Buf, t.ownWrites.Buf...)
		}
		t.ownWrites.Buf = nil
		defer t.session.NoteReplied(true)
	}
	return c.flushAt(c.began) // the last command has just ended at c.began, which saves reading the clock again
}

// sendInvalidation queues an invalidation of the named keys, or of all keys if names is nil. If it cannot, it disconnects
// the client, which then discards its cache. Any goroutine may call it while tracking is on.
func (c *client) sendInvalidation(bucket string, names []string) {
	c.server.Hub.mu.Lock()
	defer c.server.Hub.mu.Unlock()
	to := cmp.Or(c.tracking.options.redirect, c)
	mayRead := c.checkEncryption(&c.hubVisitor) == nil && c.hubVisitor.CanRead(bucket) && to.user() == c.user()
	if !mayRead || !to.enqueueInvalidation(names) {
		c.Abort()
		to.enqueueInvalidation(nil)
	}
}

// enqueueInvalidation returns false if the client is disconnected. The caller must hold Hub.mu.
func (c *client) enqueueInvalidation(names []string) bool {
	r := proto.Reply{RESP3: c.info.Load().resp3}
	if !r.RESP3 && !c.isSubscriber { // as in Redis, any subscription will do, such as a pattern
		return !c.isDropped() // the client would take a message for a reply
	}
	writeInvalidation(&r, names)
	m := c.server.newSharedMessage(r.Buf)
	if m == nil {
		c.Abort()
		return false
	}
	defer m.release()
	return c.enqueuePush(m)
}

func writeInvalidation(r *proto.Reply, names []string) {
	if r.RESP3 {
		r.WritePush(2)
		r.WriteText("invalidate")
	} else {
		r.WritePush(3)
		r.WriteText("message")
		r.WriteText(invalidationChannel)
	}
	if names == nil {
		r.WriteNull()
	} else {
		r.WriteTexts(names)
	}
}
