package client

import (
	"net/url"
	"strconv"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Read holds the options for a read. A zero field selects the default of the bucket or the cluster.
type Read struct {
	// N is the replication factor, and R is how many of the N replicas must respond. R is a number, "one",
	// "quorum", "all", "each_quorum" (a quorum in every zone), or "local_quorum" (a quorum in the zone of the
	// node that receives the request).
	//
	// A "local_quorum" read may miss a "local_quorum" write that was made in another zone. To avoid that,
	// give the client endpoints in a single zone and set [DiscoveryOff].
	N int
	R string
	// Sloppy allows a sloppy quorum, in which fallback nodes replace unreachable replicas.
	Sloppy bool
	// Timeout is the cluster's time limit for one attempt. The client waits 5 seconds longer, to allow for
	// network transfer.
	Timeout time.Duration
	// Hedge controls when the read is sent to more replicas than R requires. It is "auto", "off" or "all".
	Hedge string
	// Monotonic guarantees that no later read with the same R returns an older state. To ensure that, the
	// cluster responds only after at least N-R+1 replicas have stored the result.
	//
	// R="quorum" works best. A smaller R needs more copies of the result, and a larger R needs more replies.
	Monotonic bool
	// Exact requests a linearizable read. The replica that orders the key's writes, its home, serves the
	// read, so the bucket must have [Properties.Home] set.
	Exact bool
	// Context is a causal context from an earlier response for this key. The read reflects at least the
	// writes that it covers.
	Context string
}

// Write holds the options for a write or a delete. A zero field selects the default of the bucket or the
// cluster.
type Write struct {
	// N is the replication factor, and W is how many of the N replicas must acknowledge. W is a number,
	// "one", "quorum", "all", "each_quorum" or "local_quorum", as described for [Read].
	N int
	W string
	// Sloppy and Timeout have the same meaning as in [Read].
	Sloppy  bool
	Timeout time.Duration
	// Durability controls whether replicas sync the write to disk before they acknowledge it.
	Durability Durability
	// Context is a causal context from an earlier response for this key. The write replaces the values that
	// it covers. If it is empty, the write replaces all values.
	Context string
	// R is the read quorum for fetching the key's causal context if Context is empty. It defaults to
	// "local_quorum" if W is "local_quorum", so that the write needs no other zone. [Client.Delete] usually
	// needs no such read, but always makes it if R is set.
	R string
	// Blind sends the write without a causal context, so the value becomes a sibling of any existing values.
	// The cluster rejects a blind delete.
	Blind bool
	// Overwrite replaces all values without reading them first. If W is below a majority, it can miss some.
	Overwrite bool
	// TTL is the value's time to live, and must be at least one second. With zero, the value expires only if
	// its bucket has a TTL, but [Client.Update] keeps an existing key's expiry. It does not apply to deletes.
	//
	// On a change to a counter or a collection, TTL atomically sets the expiry of the whole key, and zero
	// keeps the current expiry.
	TTL time.Duration
	// KeepTTL makes [Client.Update] apply TTL only to a new key, and keep the expiry time of an existing one.
	// [Client.Put] and [Client.Delete] reject it, and so does a change to
	// a counter or a collection that has a TTL.
	KeepTTL bool
	// WriteID identifies the write across all its attempts. If it is zero, the client generates one. Set it
	// if the program must be able to retry the write after a restart.
	WriteID kv.WriteID
	// Exclusive makes [Client.Put] succeed only if the key has no value. Otherwise the error has the code
	// [kv.CodePrecondition]. If several exclusive writes run concurrently, at most one succeeds. Treat an
	// unknown outcome as a failure.
	//
	// To build a lock, acquire it with an exclusive write that has a TTL, in a linearizable bucket. Renew and
	// release it with the ETag of the latest write in IfMatch, and without Context.
	Exclusive bool
	// Items makes [Client.Delete] remove the whole key without reading it first: its value, and all elements
	// of its set, hash and sorted set.
	Items bool
	// Create makes [Client.Patch] create a key that has no value.
	Create bool
	// IfMatch and IfNoneMatch make the write conditional. Each is an ETag or "*", which the key's values must
	// or must not match. A put with IfNoneMatch "*" is an Exclusive write.
	//
	// An ETag in IfMatch needs a linearizable bucket, and otherwise fails with [kv.CodeContextRequired]. With Context,
	// and in [Client.Update], any bucket accepts it, but concurrent writes can then all succeed.
	IfMatch, IfNoneMatch string
}

// Durability specifies how far a replica has persisted a write when it acknowledges it.
type Durability string

// The durability levels.
const (
	Sync  Durability = "sync"  // the write is synced to disk
	Async Durability = "async" // the write is handed to the operating system, but not synced
)

const localQuorum = "local_quorum"

const (
	defaultTimeout = 5 * time.Second // the cluster's timeout for a request that sets none
	longTimeout    = time.Minute     // timeout for operations with many steps; the longest that a cluster accepts
	grace          = 5 * time.Second
)

// attemptTimeout returns the client's time limit for one attempt, given the timeout that it sends to the
// cluster.
func attemptTimeout(timeout time.Duration) time.Duration {
	if timeout > 0 {
		return timeout + grace
	}
	return defaultTimeout + grace
}

// readOptions returns the options for the read that fetches the key's causal context before the write w.
func (w Write) readOptions() Read {
	r := Read{N: w.N, R: w.R, Sloppy: w.Sloppy, Timeout: w.Timeout}
	if r.R == "" && w.W == localQuorum {
		r.R = localQuorum
	}
	return r
}

func (r Read) queryParams() url.Values {
	q := query{}
	q.setCommon(r.N, r.Sloppy, r.Timeout)
	q.set("r", r.R, r.R != "")
	q.set("hedge", r.Hedge, r.Hedge != "")
	q.set("monotonic", "true", r.Monotonic)
	q.set("exact", "true", r.Exact)
	return url.Values(q)
}

func (w Write) queryParams() url.Values {
	q := query{}
	q.setCommon(w.N, w.Sloppy, w.Timeout)
	q.set("w", w.W, w.W != "")
	q.set("r", w.R, w.R != "")
	q.set("sync", strconv.FormatBool(w.Durability == Sync), w.Durability != "")
	q.set("overwrite", "true", w.Overwrite)
	q.set("exclusive", "true", w.Exclusive)
	q.set("items", "true", w.Items)
	q.set("create", "true", w.Create)
	q.set("ttl", w.TTL.String(), w.TTL != 0)
	return url.Values(q)
}

// query builds the query parameters of a request, omitting those that are not set.
type query url.Values

func (q query) set(name, value string, given bool) {
	if given {
		url.Values(q).Set(name, value)
	}
}

func (q query) setCommon(n int, sloppy bool, timeout time.Duration) {
	q.set("n", strconv.Itoa(n), n != 0)
	q.set("sloppy", "true", sloppy)
	q.set("timeout", timeout.String(), timeout != 0)
}
