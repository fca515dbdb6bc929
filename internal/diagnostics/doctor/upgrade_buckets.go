package doctor

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// Buckets describes the buckets of a cluster that runs release 0.8.
type Buckets struct {
	Settings  schema.Settings // of a node with that release, and with a Redis port if any has one
	List      schema.BucketList
	SmallestN map[string]schema.RecordDigest // by bucket, a record with the smallest n that was found
}

// ExamineBucketUpgrade reports the buckets and Redis databases that need a step before the upgrade from release 0.8.
func ExamineBucketUpgrade(all Buckets) (found []Finding) {
	shared, buckets := all.Settings.Shared, make(map[string]schema.Bucket)
	for _, b := range all.List.Buckets {
		buckets[b.Bucket.Bucket] = b.Bucket
		if b.TTL != "" {
			found = append(found, Finding{
				Text:   fmt.Sprintf("note that in bucket %s, the update of the 0.9 clients does not restart the default TTL", b.Bucket.Bucket),
				Remedy: "pass it a TTL if it should renew the expiry",
			})
		}
	}
	for db, name := range listDatabases(shared, buckets) {
		b, exists := buckets[name]
		if !exists || all.List.Linked[name] != "" || all.Settings.UnusableDatabases[name] != "" { // meant for HTTP clients
			continue
		}
		found = slices.Concat(found, checkDatabaseProperties(db, b, shared), checkDatabaseGroups(db, b, shared))
		b.N = resolveDatabaseN(b, shared)
		buckets[name] = b
	}
	for _, name := range slices.Sorted(maps.Keys(all.SmallestN)) {
		found = append(found, checkSmallerN(all.SmallestN[name], buckets[name], shared)...)
	}
	for _, letter := range []string{"n", "r", "w"} {
		if value, isSet := shared["redis-"+letter]; isSet && value != shared["default-"+letter] {
			found = append(found, Finding{Text: "note that 0.9 has no setting redis-" + letter, Remedy: "remove it before a node's upgrade"})
		}
	}
	return found
}

// listDatabases returns the bucket name of each Redis database.
func listDatabases(shared map[string]string, buckets map[string]schema.Bucket) (names []string) {
	list, hasPort := shared["redis-buckets"]
	if list != "" {
		return strings.Split(list, ",")
	}
	for db := 0; hasPort && db < setting.DefaultDatabases; db++ {
		names = append(names, bucket.RedisBucket(db, func(name string) bool { return buckets[name].Bucket != "" }))
	}
	return names
}

func hasHomes(b schema.Bucket) bool { return b.Home != nil && *b.Home }

func parseN(text string) int {
	n, _ := strconv.Atoi(text) // the node has validated its settings
	return n
}

// resolveDatabaseN returns the n that a bucket must set to keep its Redis database's replicas, or 0 if default-n applies.
func resolveDatabaseN(b schema.Bucket, shared map[string]string) int {
	if b.N == 0 && !hasHomes(b) && shared["redis-n"] != shared["default-n"] {
		return parseN(shared["redis-n"])
	}
	return b.N
}

// resolveDatabaseQuorums returns the r and w with which a linearizable database with n replicas keeps the effect of redis-r and redis-w.
func resolveDatabaseQuorums(b schema.Bucket, n int, shared map[string]string) (r, w string) {
	parse := func(text string) quorum.Count {
		count, _ := quorum.ParseCount(text) // the node has validated it
		return count
	}
	r, w = shared["redis-r"], shared["redis-w"]
	if !parse(r).Overlaps(parse(w), n) || max(parse(r).Number(), parse(w).Number()) > n { // they were chosen for another n
		r, w = quorum.Quorum.String(), quorum.Quorum.String()
	}
	r, w = cmp.Or(string(b.R), r), cmp.Or(string(b.W), w)
	if parse(w).ByZone() || !parse(w).IsMajority(n) {
		w = quorum.Quorum.String()
	}
	return r, w
}

// formatQuorumFlags returns the flags of starling bucket set that give target the n, r and w of a Redis database's bucket.
func formatQuorumFlags(database, target schema.Bucket, shared map[string]string) (flags string) {
	n := resolveDatabaseN(database, shared)
	if n != target.N {
		flags = fmt.Sprint(" --n ", n)
	}
	r, w := resolveDatabaseQuorums(database, cmp.Or(n, parseN(shared["default-n"])), shared)
	if r != cmp.Or(string(target.R), shared["default-r"]) {
		flags += " --r " + r
	}
	if w != cmp.Or(string(target.W), shared["default-w"]) {
		flags += " --w " + w
	}
	return flags
}

// checkDatabaseProperties reports a Redis database that lacks homes, or depends on redis-n, redis-r or redis-w.
func checkDatabaseProperties(db int, b schema.Bucket, shared map[string]string) []Finding {
	flags := formatQuorumFlags(b, b, shared)
	f := Finding{
		Level: Warn, Row: BeforeUpgrade, Remedy: "set them on its bucket",
		Text: fmt.Sprintf("Redis database %d takes its n, r or w from settings that 0.9 does not have", db),
	}
	switch {
	case !hasHomes(b) && resolveDatabaseN(b, shared) == b.N: // a change of n comes first, and the next check then asks for homes
		flags += " --home"
		f.Text = fmt.Sprintf("Redis database %d is not linearizable, so 0.9 refuses some or all of its commands", db)
		f.Remedy = "pause any clients that write below a majority, and turn homes on"
	case flags == "":
		return nil
	}
	f.Command = shell.Command("starling bucket set %s"+flags, b.Bucket)
	return []Finding{f}
}

// checkDatabaseGroups reports a Redis database in which only nodes without a mode accept commands on any keys.
func checkDatabaseGroups(db int, b schema.Bucket, shared map[string]string) []Finding {
	if shared["redis-mode"] != "" || strings.HasSuffix(b.Bucket, kv.GroupAll) {
		return nil
	}
	f := Finding{
		Level: Warn, Row: BeforeUpgrade,
		Text:   fmt.Sprintf("in Redis database %d (%s), 0.9 refuses commands such as MGET on keys without a common {tag}", db, b.Bucket),
		Remedy: "if its clients send any, stop them, and move it to a ~one bucket, as docs/import-export.md describes",
	}
	if shared["redis-buckets"] == "" { // otherwise the move needs a change of that setting
		target := bucket.RedisBaseName(db) + kv.GroupAll
		flags := cmp.Or(string(b.ReapAfter), "5m") + formatQuorumFlags(b, schema.Bucket{}, shared)
		f.Command = shell.Command("starling bucket set %s --policy lww --home --reap-after "+flags, target) + " && " +
			shell.Command("starling bucket copy %s", b.Bucket, target) + " && " +
			shell.Command("starling bucket delete %s --with-keys", b.Bucket)
	}
	return []Finding{f}
}

// checkSmallerN reports a record with fewer replicas than its bucket's requests use. b is zero if the bucket has no properties.
func checkSmallerN(record schema.RecordDigest, b schema.Bucket, shared map[string]string) []Finding {
	n := slices.Min(append([]int{cmp.Or(b.N, parseN(shared["default-n"]))}, b.NInUse...))
	if hasHomes(b) || int(record.NMax) >= n {
		return nil
	}
	return []Finding{{
		Level: Warn, Row: BeforeUpgrade,
		Text: fmt.Sprintf("bucket %s has keys with n=%d instead of %d, such as %[1]s/%[4]s, so from the upgrade on, "+
			"its requests can fail while a node is down", record.Bucket, record.NMax, n, record.Key),
		Remedy:  "stop the bucket's writers, and rewrite its keys; a deleted key counts until it is garbage-collected",
		Command: shell.Command("starling export %s", record.Bucket) + " | starling import -",
	}}
}
