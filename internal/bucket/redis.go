package bucket

import (
	"fmt"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Each Redis database is a bucket. One command can change several keys atomically only if they are in the
// same group. With the default bucket names, all keys of a database form one group. In cluster mode, the keys with the same
// {tag} do.
//
// Buckets from earlier releases keep their names, because renaming a bucket would move its keys to other
// nodes.

const (
	// redisNameFormat is the default name of a database's bucket, without its suffix.
	redisNameFormat = "redis-%d"
	// firstSingleGroupDB is the lowest database that no release has divided by {tag}.
	firstSingleGroupDB = 8
)

// RedisCursors is the bucket in which the Redis port stores the cursors of SCAN and its relatives.
const RedisCursors = "redis-cursors"

// RedisBaseName returns the default name of a Redis database's bucket, without the suffix for its key groups.
func RedisBaseName(db int) string { return fmt.Sprintf(redisNameFormat, db) }

// IsReserved reports whether a bucket has never been created, and has a name with which the Redis port creates buckets on first
// use. That must work while a member is unreachable, so no member may hold writes that a home's quorum could miss:
//
//   - A reserved bucket refuses the writes that need no majority of the default n replicas.
//   - Creating it without homes, which ends that refusal, needs all members.
func (e Entry) IsReserved(name string) bool {
	return e.Generation == 0 && !e.HasHomes &&
		(kv.HasSlots(name) || name == RedisCursors || (strings.HasPrefix(name, "redis-") && kv.Grouped(name)))
}

// RedisBucket returns the bucket that a Redis database uses, given the buckets that exist.
// Releases have used different suffixes, so it tries them from oldest to newest and returns the first name that
// exists. If none exists, it returns the name to create in standalone mode.
func RedisBucket(db int, exists func(name string) bool) string {
	switch base := RedisBaseName(db); {
	case exists(base):
		return base
	case db >= firstSingleGroupDB:
		return base + kv.GroupAll
	case exists(base + kv.GroupTag):
		return base + kv.GroupTag
	case exists(base + kv.GroupSlot):
		return base + kv.GroupSlot
	default:
		return base + kv.GroupAll
	}
}

// NewRedisBucket returns the bucket that a node with the given redis-mode creates for a database, or "" if the node has no such
// database. The mode is empty only on a node of release 0.8.
func NewRedisBucket(db int, mode string) string {
	switch {
	case mode == "cluster" && db > 0:
		return ""
	case mode == "standalone" || db >= firstSingleGroupDB:
		return RedisBaseName(db) + kv.GroupAll
	default:
		return RedisBaseName(db) + kv.GroupSlot
	}
}

// FindRedisRival reports whether name is one of the default bucket names of a Redis database that already uses
// another bucket. If so, it returns the database and that bucket.
func FindRedisRival(name string, exists func(name string) bool) (db int, rival string, ok bool) {
	if _, err := fmt.Sscanf(name, redisNameFormat, &db); err != nil {
		return 0, "", false
	}
	rival = RedisBucket(db, exists)
	isDefaultName := RedisBucket(db, func(other string) bool { return other == name }) == name
	return db, rival, isDefaultName && rival != name && exists(rival)
}

// checkRedisName refuses a new bucket that a Redis database would prefer to its current bucket. The database's
// keys would disappear for all its clients.
func (t Table) checkRedisName(name string) error {
	db, rival, ok := FindRedisRival(name, t.Has)
	if ok && RedisBucket(db, func(other string) bool { return other == name || t.Has(other) }) == name {
		return fmt.Errorf("%w: Redis database %d would switch to it from bucket %s, whose keys would disappear; "+
			"name %[3]s instead, or delete it first", ErrRefused, db, rival)
	}
	return nil
}
