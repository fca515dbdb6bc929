package resp

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/datatypes"
	"github.com/starling-kv/starling/node/resp/proto"
)

// This file says which buckets the databases are. Unless the operator has named them, the keys of
// databases 0 to 7 are grouped by their {tags}, and those of each database from 8 on are one group.
// A database keeps the bucket that an earlier release has created for it, because the name decides placement.

// firstSingleGroupDB is the first database whose keys are one group.
const firstSingleGroupDB = 8

// bucketOf returns the bucket of a database: the oldest kind that exists, or the one that is to be created.
func (s Settings) bucketOf(t bucket.Table, db int) string {
	exists := func(name string) bool {
		e, known := t.Get(name)
		return known && !e.Deleted
	}
	switch name := s.Buckets[db]; {
	case !s.grouped || exists(name) || s.obstacleToHomes(name, bucket.Properties{}) != "":
		return name
	case db >= firstSingleGroupDB:
		return name + kv.GroupAll
	case exists(name + kv.GroupTag):
		return name + kv.GroupTag
	default:
		return name + kv.GroupSlot
	}
}

func (s Settings) allBuckets(t bucket.Table) []string {
	names := make([]string, len(s.Buckets))
	for db := range names {
		names[db] = s.bucketOf(t, db)
	}
	return names
}

// ensureDatabase creates the bucket of the client's database if it is missing, because reads and writes follow its policy.
// A bucket's groups and homes are permanent, so a temporary failure must not create one without them.
func (c *client) ensureDatabase(ctx context.Context) error {
	s := c.server
	if known, err := s.checkBucket(c.bucket); known {
		return err
	}
	select {
	case s.creating <- struct{}{}:
		defer func() { <-s.creating }()
	case <-ctx.Done():
		return ctx.Err()
	}
	c.bucket = s.bucketOf(s.Properties.Table(), c.db)
	var err error
	if s.grouped && kv.HasSlots(c.bucket) {
		err = c.createTaggedBucket(ctx)
	} else {
		err = s.ensureBucket(ctx, c.bucket)
	}
	if proto.HasCode(err, kv.CodeBadRequest) && kv.Grouped(c.bucket) && s.grouped {
		c.bucket = s.Buckets[c.db] // the cluster's default w rules out homes, and groups need them
		err = s.ensureBucket(ctx, c.bucket)
	}
	return err
}

// createTaggedBucket creates the bucket of a database whose keys are grouped by tags. While a member runs release 0.3, it
// creates the bucket that such a member would. Another node may have created either one without this node's knowledge.
func (c *client) createTaggedBucket(ctx context.Context) error {
	s := c.server
	if known, err := s.checkBucket(c.bucket); known {
		return err
	}
	slots, tags := c.bucket, s.Buckets[c.db]+kv.GroupTag
	_, err := s.Properties.Put(ctx, slots, bucket.Change{Policy: bucket.LWW, Home: true, Unless: tags})
	if errors.Is(err, bucket.ErrOldMember) {
		_, err = s.Properties.Put(ctx, tags, bucket.Change{Policy: bucket.LWW, Home: true, Unless: slots})
	}
	c.bucket = s.bucketOf(s.Properties.Table(), c.db)
	return err
}

// ensureBucket makes a bucket unless it is there. Groups of keys need homes.
func (s *Server) ensureBucket(ctx context.Context, name string) error {
	if known, err := s.checkBucket(name); known {
		return err
	}
	made := bucket.Change{Policy: bucket.LWW, Home: kv.Grouped(name) || s.obstacleToHomes(name, bucket.Properties{}) == ""}
	_, err := s.Properties.Put(ctx, name, made)
	if proto.HasCode(err, kv.CodeBadRequest) && made.Home && !kv.Grouped(name) { // the cluster's default w rules out homes
		made.Home = false
		_, err = s.Properties.Put(ctx, name, made)
	}
	return err
}

// This file says which databases have keys with homes.

// noHomesError is the error for what needs homes where there are none.
func (c *call) noHomesError(what string) error {
	return proto.Errorf("%s keys with homes: an admin gives them to this database, for good, by starling bucket set %s --home",
		what, c.client.bucket)
}

// Homeless returns the databases that are there and whose keys have no homes, each with what
// speaks against homes; empty: nothing does.
func (s Settings) Homeless(t bucket.Table) map[string]string {
	all := make(map[string]string)
	for _, name := range s.allBuckets(t) {
		if e, known := t.Get(name); known && !e.Deleted && !e.Homed {
			all[name] = s.obstacleToHomes(name, e.Properties)
		}
	}
	return all
}

func (s Settings) obstacleToHomes(name string, p bucket.Properties) string {
	if s.N != 0 && s.N != s.defaults.N && p.N == 0 {
		return fmt.Sprintf("redis-n=%d is not known to other ports: starling bucket set %s --n %d first", s.N, name, s.N)
	}
	if p.W == "" {
		p.W = cmp.Or(s.W, s.defaults.W).String()
	}
	err := s.defaults.CheckHome(p)
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return e.Message
	}
	return ""
}

// writeQuorumWithHomes is the count of the port's writes in a bucket with homes: a quorum if the settings ask
// for less.
func (s Settings) writeQuorumWithHomes(e *bucket.Entry) coordinator.Count {
	if s.W != (coordinator.Count{}) && s.defaults.CheckHome(bucket.Properties{N: e.N, W: s.W.String()}) != nil {
		return coordinator.Quorum
	}
	return s.W
}

var flushCommands = []command.Spec{
	{
		Name: "flushall", Syntax: "[ASYNC | SYNC]", Arity: -1, Flags: command.Writes | command.ScansKeys | command.NoScript,
		Run: onConnection(handleFlushAll), Summary: "Deletes all keys of all databases.", Differs: datatypes.ScansAllKeysNote,
	},
	{
		Name: "flushdb", Syntax: "[ASYNC | SYNC]", Arity: -1, Flags: command.Writes | command.ScansKeys, Run: handleFlushDB,
		Summary: "Deletes all keys of the database.", Differs: datatypes.ScansAllKeysNote,
	},
}

func handleFlushDB(c *command.Call) error {
	if own, ok := c.Session.(*call); ok {
		return own.flushBuckets(c.Bucket())
	}
	if err := checkFlushArgs(c); err != nil {
		return err
	}
	c.WriteOK()
	return datatypes.DeleteAllKeys(c, c.Bucket()) // the client's node has already checked the permission to write
}

func handleFlushAll(c *call) error {
	return c.flushBuckets(c.server.allBuckets(c.server.Properties.Table())...)
}

func checkFlushArgs(c *command.Call) error {
	if len(c.Args) > 2 || len(c.Args) == 2 && !c.IsOption(1, "ASYNC") && !c.IsOption(1, "SYNC") {
		return proto.ErrSyntax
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
		if err := datatypes.EmptyBucket(&c.Call, of); err != nil {
			return err
		}
	}
	c.WriteOK()
	return nil
}
