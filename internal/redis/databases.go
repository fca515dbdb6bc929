package redis

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/datatypes"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// bucketOf returns the name of a database's bucket, or the name to create if it has none. The settings may choose
// that name, but never take a database away from an existing bucket, whose keys would then seem to be lost.
func (s Settings) bucketOf(t bucket.Table, db int) string {
	if !s.grouped {
		return s.Buckets[db]
	}
	if name := bucket.RedisBucket(db, t.Has); t.Has(name) {
		return name
	}
	return s.Buckets[db] + s.Mode.bucketSuffix()
}

// DatabaseBuckets returns the name of each database's bucket, including those that do not exist yet.
func (s Settings) DatabaseBuckets(t bucket.Table) []string {
	names := make([]string, len(s.Buckets))
	for db := range names {
		names[db] = s.bucketOf(t, db)
	}
	return names
}

// ListNamedBuckets returns the buckets that the operator has named, or nil if the databases use the default buckets.
func (s Settings) ListNamedBuckets() []string {
	if s.grouped {
		return nil
	}
	return s.Buckets
}

// checkDatabase returns an error if this node must not use a database, because its settings differ from those of the others.
func (s *Server) checkDatabase(db int) error {
	if s.CheckAgreement == nil {
		return nil
	}
	return s.CheckAgreement(db)
}

// ensureDatabase creates the bucket of the client's database if it is missing. Without the bucket's settings,
// commands would not resolve conflicts by last write wins.
func (c *client) ensureDatabase(ctx context.Context) error {
	s := c.server
	if err := s.checkDatabase(c.db); err != nil {
		return err
	}
	if exists, err := s.checkBucket(c.bucket); exists {
		return err
	}
	select {
	case s.creating <- struct{}{}:
		defer func() { <-s.creating }()
	case <-ctx.Done():
		return ctx.Err()
	}
	c.refreshBucket()
	if exists, err := s.checkBucket(c.bucket); exists {
		return err
	}
	if err := s.checkMayCreate(ctx, c.db); err != nil {
		return err
	}
	if err := s.ensureBucket(ctx, c.bucket); err != nil {
		return err
	}
	c.refreshBucket() // another node may have given the database a different bucket
	_, err := s.checkBucket(c.bucket)
	return err
}

// refreshBucket looks up the bucket of the client's database again. If it has changed, the current command's keys are tracked in
// the wrong bucket, so a client with a cache is disconnected after the reply.
func (c *client) refreshBucket() {
	name := c.server.bucketOf(c.server.Properties.Table(), c.db)
	if name != c.bucket && c.tracking != nil {
		c.closing = true
	}
	c.bucket = name
}

// ensureBucket creates a linearizable bucket, unless the bucket exists.
func (s *Server) ensureBucket(ctx context.Context, name string) error {
	if e, known := s.Properties.Table().Get(name); known && !e.Deleted {
		if e.Policy() != bucket.LWW {
			return s.newPolicyError(name, e.Properties)
		}
		return nil
	}
	made := bucket.Change{Policy: bucket.LWW, Home: true, ReapAfter: s.ReapAfter, UnlessRival: s.grouped}
	if s.defaults.CheckHome(made.Properties) != nil { // default-w is too low for homes
		made.W = coordinator.Quorum.String()
	}
	if !cmp.Or(s.defaults.R, coordinator.Quorum).Overlaps(coordinator.Quorum, s.defaults.N) {
		made.R = coordinator.Quorum.String()
	}
	_, err := s.Properties.Put(ctx, name, made)
	return err
}

// suggestHomeFlags returns the flags of starling bucket set that make a bucket with the given properties linearizable.
func (s Settings) suggestHomeFlags(p bucket.Properties) string {
	if s.defaults.CheckHome(p) != nil {
		return "--home --w quorum"
	}
	return "--home"
}

// suggestCommand returns the command that gives an existing bucket the properties that Redis clients need.
func (s Settings) suggestCommand(name string, p bucket.Properties) string {
	return shell.Command("starling bucket set %s --policy lww "+s.suggestHomeFlags(p), name) + " (changing the policy discards siblings)"
}

// ListUnusableDatabases describes each database that refuses commands because of its bucket's name or properties, with the remedy.
// The map's keys are bucket names. It leaves out linked buckets, which are meant for HTTP clients.
func (s Settings) ListUnusableDatabases(t bucket.Table) map[string]string {
	problems := make(map[string]string)
	for db, name := range s.DatabaseBuckets(t) {
		e, _ := t.Get(name)
		if s.Listen == "" || !t.Has(name) || e.IsLinked() {
			continue
		}
		err := s.checkBucketMode(name, e)
		if err == nil && e.Policy() != bucket.LWW {
			err = s.newPolicyError(name, e.Properties)
		}
		if err != nil {
			problems[name] = fmt.Sprintf("Redis database %d refuses commands, because %s", db, strings.TrimPrefix(err.Error(), "ERR "))
		}
	}
	return problems
}

// noHomesError returns the error for a feature that needs a linearizable bucket, which the selected database
// lacks.
func (c *client) noHomesError(what string) error {
	e, _ := c.server.Properties.Table().Get(c.bucket)
	return proto.Errorf("%s keys with homes: an admin can enable them permanently for this database with %s",
		what, shell.Command("starling bucket set %s "+c.server.suggestHomeFlags(e.Properties), c.bucket))
}

// lacksHomes reports whether the selected database exists and is not linearizable.
func (c *client) lacksHomes() bool {
	e, exists := c.server.Properties.Table().Get(c.bucket)
	return exists && !e.Deleted && !e.HasHomes
}

// BucketsWithoutHomes returns the existing database buckets that are not linearizable. It maps each name to
// the empty string if --home is enough to make the bucket linearizable, and otherwise to the remedy.
func (s Settings) BucketsWithoutHomes(t bucket.Table) map[string]string {
	all := make(map[string]string)
	for _, name := range s.DatabaseBuckets(t) {
		if e, exists := t.Get(name); exists && !e.Deleted && !e.HasHomes && !e.IsLinked() {
			all[name] = ""
			if s.defaults.CheckHome(e.Properties) != nil {
				all[name] = "homes need a majority for writes: run " + shell.Command("starling bucket set %s "+s.suggestHomeFlags(e.Properties), name)
			}
		}
	}
	return all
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
	if c.queued {
		return errNotAtomic
	}
	table := c.server.Properties.Table()
	names := c.server.DatabaseBuckets(table)
	for db, name := range names {
		if err := cmp.Or(c.server.checkDatabase(db), table.CheckFeatures(name, bucket.RedisPort)); err != nil {
			return err
		}
	}
	return c.flushBuckets(names...)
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
	buckets = slices.DeleteFunc(buckets, func(name string) bool { // no Redis command has written to these buckets
		e, exists := c.server.Properties.Table().Get(name)
		return !exists || e.Policy() != bucket.LWW
	})
	for _, name := range buckets { // likewise, check all sizes first
		if keys, _, err := c.measureGroup(name, nil, maxLockedKeys); err != nil {
			return err
		} else if keys > maxLockedKeys {
			return newFlushTooLargeError(name)
		}
	}
	for _, name := range buckets {
		if err := c.emptyBucket(name); err != nil {
			return err
		}
	}
	c.WriteOK()
	return nil
}
