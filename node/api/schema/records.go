package schema

import (
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// Replica is what this node holds of one key.
type Replica struct {
	Node   string           `json:"node"`
	Bucket string           `json:"bucket"`
	Key    string           `json:"key"`
	Record *kvjson.Record   `json:"record"` // null if the node holds none of its own
	Hints  []*kvjson.Record `json:"hints"`
	// Quarantine is what it holds in quarantine, absent if it does not.
	Quarantine *kvjson.Record `json:"quarantine,omitempty"`
}

// RecordDigest is what it takes to compare a record with another node's.
type RecordDigest struct {
	Bucket    string `json:"bucket"`
	Key       string `json:"key"`
	Kind      string `json:"item_kind"` // there even if empty: the previous release names no items in this form
	Item      string `json:"item,omitempty"`
	Partition int    `json:"partition"`
	Target    string `json:"target,omitempty"`
	Hash      string `json:"hash"`
	NMax      uint8  `json:"n_max"`
}

// Explanation is where a key lives and what is there.
type Explanation struct {
	Node       string         `json:"node"`
	Bucket     string         `json:"bucket"`
	Key        string         `json:"key"`
	KeyHash    string         `json:"key_hash"`
	Partition  int            `json:"partition"`
	N          int            `json:"n"`
	Preference []ReplicaState `json:"preference"`
}

// ReplicaState is what one node of the preference list holds.
type ReplicaState struct {
	Node     string           `json:"node"`
	ID       kv.NodeID        `json:"id"`
	Owner    bool             `json:"owner"` // the others could stand in
	Alive    bool             `json:"alive"`
	Standing bool             `json:"standing"` // its answers count
	Behind   bool             `json:"behind"`   // lacks something that another one holds
	Error    string           `json:"error,omitempty"`
	Hash     string           `json:"hash,omitempty"` // as in /replica; absent if nothing is held
	Siblings []SiblingSummary `json:"siblings,omitempty"`
}

type SiblingSummary struct {
	Dot      string `json:"dot"`
	Kind     string `json:"kind"`
	N        uint8  `json:"n"`
	Length   uint64 `json:"length"`
	Checksum string `json:"checksum"`
}

// Several is a key with several values.
type Several struct {
	Bucket string    `json:"bucket"`
	Key    string    `json:"key"` // percent-encoded, as in the path of a request
	Values int       `json:"values"`
	Since  time.Time `json:"since"` // when the values were last changed, as far as the node saw
}

// QuarantinePage is a part of what is in quarantine. Next, if there is more,
// is the parameter after of the page that follows.
type QuarantinePage struct {
	Node    string              `json:"node"`
	Total   uint64              `json:"total"` // records in quarantine, in all pages
	Records []QuarantinedRecord `json:"records"`
	Next    string              `json:"next,omitempty"`
}

type QuarantinedRecord struct {
	Bucket    string               `json:"bucket"`
	Key       string               `json:"key"`                 // percent-encoded, as in the path of a request
	ItemKind  string               `json:"item_kind,omitempty"` // of an item under the key, as in /replica
	Item      string               `json:"item,omitempty"`      // percent-encoded, too
	Partition int                  `json:"partition"`
	Since     *time.Time           `json:"since"` // null: unknown
	Why       string               `json:"why"`
	Hash      string               `json:"hash"` // as in /replica
	Siblings  []QuarantinedSibling `json:"siblings"`
}

// QuarantinedSibling is a value, without its bytes: /replica/{bucket}/{key}
// shows them.
type QuarantinedSibling struct {
	Dot      string    `json:"dot"`
	Kind     string    `json:"kind"`
	Modified time.Time `json:"modified"`
	Length   uint64    `json:"length"`
	Checksum string    `json:"checksum"`
}

// QuarantineResult says sibling by sibling what became of a record.
type QuarantineResult struct {
	Node     string          `json:"node"`
	Bucket   string          `json:"bucket"`
	Key      string          `json:"key"` // percent-encoded, as in the path of a request
	ItemKind string          `json:"item_kind,omitempty"`
	Item     string          `json:"item,omitempty"`
	Hash     string          `json:"hash"`
	Removed  bool            `json:"removed"`
	Siblings []SiblingResult `json:"siblings"`
}

type SiblingResult struct {
	QuarantinedSibling

	Became string `json:"became,omitempty"`
}
