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

// Each Redis database is a bucket. One command can change several keys atomically only if they are in the
// same group. With the default bucket names:
//
//   - In databases 0 to 7, keys with the same {tag} form a group.
//   - From database 8 on, all keys of a database form one group.
//
// Buckets from earlier releases keep their names, because renaming a bucket would move its keys to other
// nodes.

// firstSingleGroupDB is the lowest database that needs no {tag}: from here on, one command can change any set
// of keys atomically.
const firstSingleGroupDB = 8

// bucketOf returns the name of a database's bucket. Starling releases have used different names, so it tries
// them from oldest to newest and returns the first that exists. If none exists, it returns the name to
// create.
func (s Settings) bucketOf(t bucket.Table, db int) string {
	exists := func(name string) bool {
		e, exists := t.Get(name)
		return exists && !e.Deleted
	}
	name := s.Buckets[db]
	if !s.grouped || exists(name) || s.obstacleToHomes(name, bucket.Properties{}) != "" {
		return name
	}
	return addGroupSuffix(name, db, exists)
}

// defaultBucketFormat is the name of a database's bucket without its suffix, unless the operator names the
// buckets.
const defaultBucketFormat = "redis-%d"

// DefaultBucket returns the bucket that a database uses with the default settings, given the buckets that
// exist. If the database has none, it returns the name to create.
func DefaultBucket(db int, exists func(name string) bool) string {
	name := fmt.Sprintf(defaultBucketFormat, db)
	if exists(name) {
		return name
	}
	return addGroupSuffix(name, db, exists)
}

// DefaultDatabase returns the database that would use the named bucket with the default settings, if any.
func DefaultDatabase(name string) (db int, ok bool) {
	_, err := fmt.Sscanf(name, defaultBucketFormat, &db)
	return db, err == nil && DefaultBucket(db, func(other string) bool { return other == name }) == name
}

func addGroupSuffix(name string, db int, exists func(name string) bool) string {
	switch {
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

// ensureDatabase creates the bucket of the client's database if it is missing. Without the bucket's settings,
// commands would not resolve conflicts by last write wins. After a temporary failure it returns the error
// instead of creating a simpler bucket, because linearizability and atomic multi-key changes are chosen at
// creation.
func (c *client) ensureDatabase(ctx context.Context) error {
	s := c.server
	if exists, err := s.checkBucket(c.bucket); exists {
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
		c.bucket = s.Buckets[c.db] // the default w is too low for atomic multi-key changes, so use a plain bucket
		err = s.ensureBucket(ctx, c.bucket)
	}
	return err
}

// createTaggedBucket creates the bucket of a database in which keys with the same {tag} can change together
// atomically. The bucket's name ends in "~slot", or in "~tag" if a member still runs Starling 0.3. A database
// must not get both buckets, so neither is created if another node has already created the other.
func (c *client) createTaggedBucket(ctx context.Context) error {
	s := c.server
	if exists, err := s.checkBucket(c.bucket); exists {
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

// ensureBucket creates a bucket unless it exists. The bucket is linearizable if the settings allow that. A
// bucket with atomic groups of keys must be linearizable.
func (s *Server) ensureBucket(ctx context.Context, name string) error {
	if exists, err := s.checkBucket(name); exists {
		return err
	}
	made := bucket.Change{Policy: bucket.LWW, Home: kv.Grouped(name) || s.obstacleToHomes(name, bucket.Properties{}) == ""}
	_, err := s.Properties.Put(ctx, name, made)
	// A bad request here means that the default w is too low for a linearizable bucket. Create an ordinary
	// one.
	if proto.HasCode(err, kv.CodeBadRequest) && made.Home && !kv.Grouped(name) {
		made.Home = false
		_, err = s.Properties.Put(ctx, name, made)
	}
	return err
}

// noHomesError returns the error for a feature that needs a linearizable bucket, which the selected database
// lacks.
func (c *client) noHomesError(what string) error {
	return proto.Errorf("%s keys with homes: an admin can enable them permanently for this database with starling bucket set %s --home",
		what, c.bucket)
}

// lacksHomes reports whether the selected database exists and is not linearizable.
func (c *client) lacksHomes() bool {
	e, exists := c.server.Properties.Table().Get(c.bucket)
	return exists && !e.Deleted && !e.HasHomes
}

// BucketsWithoutHomes returns the existing database buckets that are not linearizable. It maps each name to
// the reason why the bucket cannot be made linearizable, or to the empty string if it can.
func (s Settings) BucketsWithoutHomes(t bucket.Table) map[string]string {
	all := make(map[string]string)
	for _, name := range s.allBuckets(t) {
		if e, exists := t.Get(name); exists && !e.Deleted && !e.HasHomes {
			all[name] = s.obstacleToHomes(name, e.Properties)
		}
	}
	return all
}

// obstacleToHomes returns the reason why a bucket with the given properties cannot be linearizable, or the
// empty string if it can.
func (s Settings) obstacleToHomes(name string, p bucket.Properties) string {
	if s.N != 0 && s.N != s.defaults.N && p.N == 0 {
		return fmt.Sprintf("redis-n=%d applies only to the Redis port: first run starling bucket set %s --n %d", s.N, name, s.N)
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

// writeQuorumWithHomes returns w for a linearizable bucket: the configured value, raised to a quorum if it is
// lower.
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
	if conn, ok := c.Session.(*call); ok {
		return conn.flushBuckets(c.Bucket())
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
	for _, name := range buckets { // check all permissions before the first bucket is emptied
		if err := c.requireRole(access.Write, name); err != nil {
			return err
		}
	}
	for _, name := range buckets {
		e, exists := c.server.Properties.Table().Get(name)
		if !exists || e.Policy() != bucket.LWW {
			continue // skip a bucket that is missing or not last-write-wins: no Redis command has written to it
		}
		if err := datatypes.EmptyBucket(&c.Call, name, e.HasHomes); err != nil {
			return err
		}
	}
	c.WriteOK()
	return nil
}
