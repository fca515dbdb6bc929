package resp

import (
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
)

var flushCommands = []Spec{
	{
		Name: "flushall", Syntax: "[ASYNC | SYNC]", Arity: -1, Flags: Writes | ScansKeys | NoScript, Run: onConnection(handleFlushAll),
		Summary: "Deletes all keys of all databases.", Differs: ScansAllKeysNote,
	},
	{
		Name: "flushdb", Syntax: "[ASYNC | SYNC]", Arity: -1, Flags: Writes | ScansKeys, Run: handleFlushDB,
		Summary: "Deletes all keys of the database.", Differs: ScansAllKeysNote,
	},
}

func handleFlushDB(c *Call) error {
	if own, ok := c.Session.(*call); ok {
		return own.flushBuckets(c.Bucket())
	}
	if err := checkFlushArgs(c); err != nil {
		return err
	}
	c.WriteOK()
	return c.DeleteAllKeys(c.Bucket()) // the client's node has already checked the permission to write
}

func handleFlushAll(c *call) error {
	return c.flushBuckets(c.server.allBuckets(c.server.Properties.Table())...)
}

func checkFlushArgs(c *Call) error {
	if len(c.Args) > 2 || len(c.Args) == 2 && !c.IsOption(1, "ASYNC") && !c.IsOption(1, "SYNC") {
		return ErrSyntax
	}
	return nil
}

// flushBuckets deletes all keys of the given buckets.
func (c *call) flushBuckets(buckets ...string) error {
	if err := checkFlushArgs(&c.Call); err != nil {
		return err
	}
	for _, of := range buckets { // check all permissions before the first bucket is emptied
		if err := c.requireRole(access.Write, of); err != nil {
			return err
		}
	}
	for _, of := range buckets {
		if e, known := c.server.Properties.Table().Get(of); !known || e.Policy() != bucket.LWW {
			continue // no Redis command has ever written to this bucket
		}
		if err := c.EmptyBucket(of); err != nil {
			return err
		}
	}
	c.WriteOK()
	return nil
}
