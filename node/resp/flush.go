package resp

import (
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
)

var flushCommands = []command{
	{
		name: "flushall", syntax: "[ASYNC | SYNC]", arity: -1, flags: writes | scans | noScript, run: onConnection(flushAll),
		summary: "Deletes all keys of all databases.", differs: goesThrough,
	},
	{
		name: "flushdb", syntax: "[ASYNC | SYNC]", arity: -1, flags: writes | scans, run: flushOne,
		summary: "Deletes all keys of the database.", differs: goesThrough,
	},
}

func flushOne(c *Call) error {
	if own, ok := c.Session.(*call); ok {
		return own.flush(c.Bucket())
	}
	if err := checkFlushArgs(c); err != nil {
		return err
	}
	c.ok()
	return c.removeKeys(c.Bucket()) // the client's node has already checked the permission to write
}

func flushAll(c *call) error { return c.flush(c.server.databases(c.server.Properties.Table())...) }

func checkFlushArgs(c *Call) error {
	if len(c.args) > 2 || len(c.args) == 2 && !c.is(1, "ASYNC") && !c.is(1, "SYNC") {
		return errSyntax
	}
	return nil
}

// flush deletes all keys of the given buckets.
func (c *call) flush(buckets ...string) error {
	if err := checkFlushArgs(&c.Call); err != nil {
		return err
	}
	for _, of := range buckets { // check all permissions before the first bucket is emptied
		if err := c.allows(access.Write, of); err != nil {
			return err
		}
	}
	for _, of := range buckets {
		if e, known := c.server.Properties.Table().Get(of); !known || e.Policy() != bucket.LWW {
			continue // no Redis command has ever written to this bucket
		}
		if err := c.emptyBucket(of); err != nil {
			return err
		}
	}
	c.ok()
	return nil
}
