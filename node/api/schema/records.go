package schema

import (
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// Replica is the response to /replica/{bucket}/{key}: all records that one node stores for a key.
type Replica struct {
	Node   string           `json:"node"`
	Bucket string           `json:"bucket"`
	Key    string           `json:"key"`
	Record *kvjson.Record   `json:"record"` // the node's record as a replica of the key; null if it has none
	Hints  []*kvjson.Record `json:"hints"`
	// Quarantine is the record for the key that the node has set aside after a disk rollback, if there is
	// one.
	Quarantine *kvjson.Record `json:"quarantine,omitempty"`
}

// RecordDigest is one line of the response to /replica with brief=true. It holds just enough to compare a
// record with another node's copy.
type RecordDigest struct {
	Bucket string `json:"bucket"`
	Key    string `json:"key"`
	// Kind is the kind of collection, if the record is an item of one.
	Kind      string `json:"item_kind"`
	Item      string `json:"item,omitempty"`
	Partition int    `json:"partition"`
	Target    string `json:"target,omitempty"`
	Hash      string `json:"hash"`
	NMax      uint8  `json:"n_max"`
}

// Explanation is the response to /explain/{bucket}/{key}: the key's preference list, and the record at each
// node in it.
type Explanation struct {
	Node       string         `json:"node"`
	Bucket     string         `json:"bucket"`
	Key        string         `json:"key"`
	KeyHash    string         `json:"key_hash"`
	Partition  int            `json:"partition"`
	N          int            `json:"n"`
	Preference []ReplicaState `json:"preference"`
	// CollectionsDiffer lists the kinds of collections whose items differ between the replicas that responded.
	CollectionsDiffer []string `json:"collections_differ,omitempty"`
}

// ReplicaState describes the record that one node of a preference list stores for a key.
type ReplicaState struct {
	Node     string           `json:"node"`
	ID       kv.NodeID        `json:"id"`
	Owner    bool             `json:"owner"` // true for a regular replica of the key, false for a fallback node
	Alive    bool             `json:"alive"`
	Standing bool             `json:"standing"` // the node is not catching up after data loss, so its replies count toward quorums
	Behind   bool             `json:"behind"`   // the node lacks a version that another node has
	Error    string           `json:"error,omitempty"`
	Hash     string           `json:"hash,omitempty"` // hash of the record, as in /replica; absent if there is no record
	Siblings []SiblingSummary `json:"siblings,omitempty"`

	Collections []CollectionSummary `json:"collections,omitempty"`
}

// CollectionSummary describes one node's copy of a collection.
type CollectionSummary struct {
	Kind string `json:"kind"` // "set", "hash", "zset", "list" or "stream"
	// Records is the number of item records that are not removed, including any that have expired with the key.
	// A set, hash or sorted set has one for each element. A list or stream packs many elements into one.
	Records uint64 `json:"records"`
	Removed uint64 `json:"removed"`           // tombstones that await garbage collection
	Expired bool   `json:"expired,omitempty"` // all of the records have expired with the key
	Digest  string `json:"digest"`            // equal on nodes that store the same items
}

// SiblingSummary describes one value of a record, without its bytes.
type SiblingSummary struct {
	Dot      string `json:"dot"`
	Kind     string `json:"kind"`
	N        uint8  `json:"n"`
	Length   uint64 `json:"length"`
	Checksum string `json:"checksum"`
}

// KeyWithSiblings is an entry in the response to /siblings: a key that has several concurrent values.
type KeyWithSiblings struct {
	Bucket string    `json:"bucket"`
	Key    string    `json:"key"` // percent-encoded, as in a request path
	Values int       `json:"values"`
	Since  time.Time `json:"since"` // time of the node's most recent write that left the key with siblings
}

// QuarantinePage is one page of the records that a node has set aside after a disk rollback. If more follow,
// the client passes Next as the query parameter "after" to get the next page.
type QuarantinePage struct {
	Node    string              `json:"node"`
	Total   uint64              `json:"total"` // number of quarantined records in all pages
	Records []QuarantinedRecord `json:"records"`
	Next    string              `json:"next,omitempty"`
}

// QuarantinedRecord describes a record that a node has set aside because its disk was rolled back.
type QuarantinedRecord struct {
	Bucket    string     `json:"bucket"`
	Key       string     `json:"key"`                 // percent-encoded, as in a request path
	ItemKind  string     `json:"item_kind,omitempty"` // kind of collection, if the record is an item of one
	Item      string     `json:"item,omitempty"`      // name of the item, percent-encoded
	Partition int        `json:"partition"`
	Since     *time.Time `json:"since"` // when the record was quarantined; null if unknown
	// Why is the reason why the record is still in quarantine: "waits" (the node reviews it automatically after merging its
	// partition from the other replicas), "maybe_deleted" (no other replica has it, so it is either the only copy of a write or
	// a deleted value whose tombstone was garbage-collected) or "not_owner" (the node is not one of its replicas).
	Why      string               `json:"why"`
	Hash     string               `json:"hash"` // hash of the record, as in /replica
	Siblings []QuarantinedSibling `json:"siblings"`
}

// QuarantinedSibling describes one value of a quarantined record. Its bytes are available from
// /replica/{bucket}/{key}.
type QuarantinedSibling struct {
	Dot      string    `json:"dot"`
	Kind     string    `json:"kind"`
	Modified time.Time `json:"modified"`
	Length   uint64    `json:"length"`
	Checksum string    `json:"checksum"`
}

// QuarantineResult is the response to restoring or discarding a quarantined record. It gives the result for
// each sibling.
type QuarantineResult struct {
	Node     string `json:"node"`
	Bucket   string `json:"bucket"`
	Key      string `json:"key"` // percent-encoded, as in a request path
	ItemKind string `json:"item_kind,omitempty"`
	Item     string `json:"item,omitempty"`
	Hash     string `json:"hash"`
	// Removed is true if the record has left quarantine. A discard always removes it. A restore removes it only if at least one
	// sibling became "restored" or "there", and none became "damaged" or "beside".
	Removed  bool            `json:"removed"`
	Siblings []SiblingResult `json:"siblings"`
}

// SiblingResult says what happened to one sibling of a quarantined record.
type SiblingResult struct {
	QuarantinedSibling

	// Became is "discarded" after a discard. After a restore, it is "restored" (written again), "there" (the cluster already has
	// the value), "replaced" (superseded by a later write or delete), "expired" (its TTL has run out), "delete" (a tombstone, which
	// is not restored), "damaged" (unreadable on disk), "beside" (the item or counter has a different value, and can hold only one)
	// or "nothing" (metadata without a value, such as a key's expiry).
	Became string `json:"became,omitempty"`
}
