package setting

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/bucket"
)

// Member holds the shared settings with which a member last ran. Values is nil if they are unknown.
type Member struct {
	Name   string
	Values Values
}

// Refusals says which requests a node must refuse, and why.
type Refusals struct {
	DefaultN  string         // for requests that take their replication factor from default-n; empty if they are safe
	Databases map[int]string // for the data commands of Redis databases
}

// List returns all reasons in a stable order.
func (r Refusals) List() (reasons []string) {
	if r.DefaultN != "" {
		reasons = append(reasons, r.DefaultN)
	}
	for _, db := range slices.Sorted(maps.Keys(r.Databases)) {
		reasons = append(reasons, r.Databases[db])
	}
	return reasons
}

// DecideRefusals finds the requests for which a node with the settings own would use other buckets or replicas than most
// members do. Two clients could otherwise take the same lock, one in each place. The majority keeps serving, so that neither
// one misconfigured node nor a rolling change stops the cluster.
//
// The members include the node itself if it is one. All nodes must list them in the same order.
func DecideRefusals(own Values, members []Member, t bucket.Table) (r Refusals) {
	if !slices.ContainsFunc(members, func(m Member) bool { return m.Values != nil && !maps.Equal(m.Values, own) }) {
		return r
	}
	if other, lost := countVotes(own, members, func(v Values) string { return v[defaultN] }); lost {
		r.DefaultN = fmt.Sprintf("buckets without their own n have default-n=%s on this node, but %s on %s",
			own[defaultN], other.Values[defaultN], other.Name)
	}
	r.Databases = make(map[int]string)
	for db := 0; own.findBucket(db, t) != ""; db++ {
		locate := func(v Values) string { return own.locateDatabase(v, db, t) }
		if other, lost := countVotes(own, members, locate); lost {
			r.Databases[db] = fmt.Sprintf("Redis database %d uses bucket %s on this node, but %s on %s",
				db, locate(own), locate(other.Values), other.Name)
		}
	}
	return r
}

// countVotes reports whether a member contradicts own while own lacks a majority, and returns such a member. A member whose
// vote is empty abstains, and the first voter breaks a tie. A member with unknown settings counts against own, because it may
// be part of the other side's majority.
func countVotes(own Values, members []Member, voteOf func(Values) string) (opponent Member, lost bool) {
	wanted, lead, voters, winsTie := voteOf(own), 0, 0, false
	for _, m := range members {
		switch vote := voteOf(m.Values); {
		case m.Values == nil:
			lead--
		case vote == "":
			continue
		case vote == wanted:
			lead, winsTie = lead+1, winsTie || voters == 0
		default:
			lead, opponent = lead-1, m
		}
		voters++
	}
	wins := lead > 0 || (lead == 0 && winsTie)
	return opponent, opponent.Values != nil && !wins
}

// locateDatabase describes where a node with the settings other keeps a database, for a comparison with v. It returns "" if
// that node has no such database.
func (v Values) locateDatabase(other Values, db int, t bucket.Table) string {
	name := other.findBucket(db, t)
	if name != "" && other["redis-buckets"] == v["redis-buckets"] {
		name = v.findBucket(db, t) // whatever their modes, both nodes will use the default bucket that is created first
	}
	if e, _ := t.Get(name); t.Has(name) && e.N == 0 && !e.HasHomes { // release 0.8 takes the n of such a database from redis-n
		return name + " with redis-n=" + other["redis-n"]
	}
	return name
}

// DefaultDatabases is the number of Redis databases if redis-buckets is not set.
const DefaultDatabases = 16

// findBucket returns the bucket of a Redis database, or "" if the settings define no such database.
func (v Values) findBucket(db int, t bucket.Table) string {
	list, hasPort := v["redis-buckets"]
	if names := strings.Split(list, ","); list != "" && db < len(names) {
		return names[db]
	}
	if !hasPort || list != "" || db >= DefaultDatabases || (db > 0 && v[redisMode] == "cluster") {
		return ""
	}
	if name := bucket.RedisBucket(db, t.Has); t.Has(name) {
		return name
	}
	return bucket.NewRedisBucket(db, v[redisMode])
}

// FindIgnored returns the fixed settings that were edited without effect. A configured value may also differ from the actual
// one because an operator has changed the cluster with a command, which is not a mistake. To tell the two apart, applied holds
// the last configured values that were in effect. The caller keeps nextApplied for its next call, also across restarts.
func FindIgnored(configured, actual, applied Values) (ignored []string, nextApplied Values) {
	nextApplied = maps.Clone(applied)
	for _, name := range slices.Sorted(maps.Keys(actual)) {
		if value := configured[name]; value == actual[name] {
			nextApplied[name] = value
		} else if value != applied[name] {
			ignored = append(ignored, name)
		}
	}
	return ignored, nextApplied
}
