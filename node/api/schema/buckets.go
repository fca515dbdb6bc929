package schema

import (
	"encoding/json"
	"errors"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// Bucket holds the properties of a bucket. It is both the request and the response body under /buckets/.
type Bucket struct {
	Bucket      string         `json:"bucket"`
	Policy      string         `json:"policy"`
	N           int            `json:"n,omitempty"`
	R           NumberOrString `json:"r,omitempty"`
	W           NumberOrString `json:"w,omitempty"`
	TTL         NumberOrString `json:"ttl,omitempty"`
	MaxValue    int            `json:"max_value,omitempty"`
	MaxSiblings int            `json:"max_siblings,omitempty"`
	Home        *bool          `json:"home,omitempty"`

	HomeZone     string         `json:"home_zone,omitempty"`
	ReplicasOnly bool           `json:"replicas_only,omitempty"`
	ReapAfter    NumberOrString `json:"reap_after,omitempty"`
	Quota        NumberOrString `json:"quota,omitempty"` // in bytes; a request may also give a size such as "10GB"

	// The remaining fields are read-only. The server ignores them in a request.

	// Indexes are the bucket's secondary indexes, which have routes of their own.
	Indexes []Index `json:"indexes,omitempty"`
	// Strict is true if a read is guaranteed to see earlier writes, provided that neither overrides n, r or
	// w.
	Strict bool `json:"strict"`
	// NInUse lists the replication factors that the bucket's values may have, if there are several because n
	// was changed. A request that does not set n must then reach a quorum for each of them.
	NInUse []int `json:"n_in_use,omitempty"`
	// NPending lists the nodes that have not yet migrated their values to the bucket's current replication
	// factor n. Once it is empty, quorums use only that n.
	NPending []string  `json:"n_pending,omitempty"`
	Modified time.Time `json:"modified,omitzero"`
	// Unheard lists the nodes that have not yet confirmed this change of the bucket's properties.
	Unheard []string `json:"unheard,omitempty"`
}

// BucketList is the response to /buckets.
type BucketList struct {
	Buckets []ListedBucket `json:"buckets"`
	// Linked names the buckets that are linked to other clusters, with the feature that each allows: "ttl", "types" or "neither".
	Linked map[string]string `json:"linked,omitempty"`
	// Silent says, by node name, why a member did not count its keys. Other replicas count them in its place.
	Silent map[string]string `json:"silent,omitempty"`
}

// ListedBucket is an entry of a [BucketList]. Usage and Defaults are set only with the parameter usage=true.
type ListedBucket struct {
	Bucket

	Defaults bool   `json:"defaults,omitempty"` // the bucket has no properties, and uses the cluster's defaults
	Usage    *Usage `json:"usage,omitempty"`
}

// Usage is the size of a bucket. Each key counts once, regardless of its replicas and collection items.
type Usage struct {
	Keys  uint64 `json:"keys"`
	Bytes uint64 `json:"bytes"` // total length of the key names, values and collection items
	Exact bool   `json:"exact"` // false if the figures were extrapolated from a sample, or may be stale

	Expiring uint64 `json:"expiring,omitempty"`          // keys that have an expiry
	TotalTTL uint64 `json:"total_ttl_seconds,omitempty"` // sum of the times that these keys have left
}

// QuotaState is a node's latest estimate of the size of a bucket that has a quota.
type QuotaState struct {
	Bucket string `json:"bucket"`
	Quota  uint64 `json:"quota_bytes"`
	Used   uint64 `json:"used_bytes"`
	// Suspended says why the node may not be enforcing the quota. It is empty otherwise.
	Suspended string `json:"suspended,omitempty"`
}

// NodeUsage is the response to /usage: the usage of the buckets in the partitions that one node has measured.
type NodeUsage struct {
	Layout  string           `json:"layout"` // hash of the layout by which the node chose its partitions
	Buckets map[string]Usage `json:"buckets,omitempty"`
	// Partitions divides the bytes of each bucket that has a quota among its partitions.
	Partitions map[string]PartitionSizes `json:"partitions,omitempty"`
	// LastKnown has the sizes that the node remembers, for each such bucket that may have partitions without a reachable replica.
	LastKnown map[string]PartitionSizes `json:"last_known,omitempty"`
	// Hints counts the keys whose writes other nodes have missed, by node ID and partition. It is set only without the parameter nodes.
	Hints map[kv.NodeID]map[uint16]int `json:"hints,omitempty"`
	// Uncompared has the IDs of the nodes with which this one has not compared its data since it lost contact, and the time of that
	// loss in Unix milliseconds. It is set only without the parameter nodes.
	Uncompared map[kv.NodeID]int64 `json:"uncompared,omitzero"`
}

// NumberOrString is a setting that JSON may give as a number or as a string, such as 2 or "quorum".
type NumberOrString string

// UnmarshalJSON implements [json.Unmarshaler].
func (n *NumberOrString) UnmarshalJSON(b []byte) error {
	if string(b) == "null" {
		return nil
	}
	if b[0] != '"' {
		*n = NumberOrString(b)
		return nil
	}
	return json.Unmarshal(b, (*string)(n))
}

// MarshalJSON implements [json.Marshaler].
func (n NumberOrString) MarshalJSON() ([]byte, error) {
	if _, err := strconv.ParseInt(string(n), 10, 64); err == nil {
		return []byte(n), nil
	}
	return json.Marshal(string(n))
}

// CopyTimeout is the server's time limit for copying one page of keys to another bucket.
const CopyTimeout = time.Minute

// CopyResult is the response to POST /copy/{bucket}, which copies one page of keys. If more keys may follow,
// the client passes Next as the query parameter "after" to copy the next page.
type CopyResult struct {
	Copied int `json:"copied"`
	// number of keys skipped because the target bucket already had the same value or, with missing=true, any
	// value
	Same    int           `json:"same"`
	Deleted int           `json:"deleted"`
	Failed  []FailedKey   `json:"failed"`
	Next    jsontext.Text `json:"next,omitempty"`
	Unread  []string      `json:"unread,omitempty"` // the nodes whose replicas were left out
	// number of keys that missing=true has skipped because they were deleted in the target bucket, or have expired there
	StayedDeleted int `json:"stayed_deleted,omitempty"`
}

// DropResult is the response to POST /drop/{bucket}, which deletes one page of keys. While More is true, the
// client passes Next, which may be empty, as the query parameter "after".
type DropResult struct {
	Found   int           `json:"found"` // number of keys in the page
	Deleted int           `json:"deleted"`
	Failed  []FailedKey   `json:"failed"`
	More    bool          `json:"more"`
	Next    jsontext.Text `json:"next,omitempty"`
	Unread  []string      `json:"unread,omitempty"` // the nodes whose replicas were left out
}

// FailedKey identifies a key that could not be copied or deleted, and gives the reason.
type FailedKey struct {
	Key   jsontext.Text `json:"key"`
	Error string        `json:"error"`
}

// NewFailedKey describes a key whose write has failed with err.
func NewFailedKey(name string, err error) FailedKey {
	reason := err.Error()
	if kvErr, ok := errors.AsType[*kv.Error](err); ok {
		reason = kvErr.Message
	}
	return FailedKey{Key: jsontext.Text(name), Error: reason}
}

// DeletedPage is the response to DELETE /kv/{bucket}, which deletes one page of the keys with a prefix.
type DeletedPage struct {
	Deleted int           `json:"deleted"`          // the number of keys
	Next    jsontext.Text `json:"next,omitempty"`   // the parameter "after" for the next page; absent on the last one
	Unread  []string      `json:"unread,omitempty"` // the nodes whose replicas were left out
}
