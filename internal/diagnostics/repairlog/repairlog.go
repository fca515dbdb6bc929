// Package repairlog keeps a node's most recent hint deliveries, read repairs and anti-entropy exchanges.
//
// Invariants:
//
//   - An entry names at most one key, and has no field for a value or an item of a collection.
//   - Memory is bounded: the log holds at most [MaxEntries] entries of each kind, and as many idle exchanges.
//   - An entry only displaces one of its own kind, and an idle exchange never displaces a repair.
package repairlog

import (
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

const (
	// MaxEntries is the number of entries of each kind that a node keeps.
	MaxEntries = 64
	// maxBatchGap is the longest pause between two batches that share an entry. Without sharing, the hundreds of
	// batches that follow one outage would fill the log.
	maxBatchGap = 500 * time.Millisecond
)

// The kinds of entries.
const (
	Hints       = "hints"
	ReadRepair  = "read-repair"
	AntiEntropy = "anti-entropy"
)

// Kinds lists the kinds of entries.
var Kinds = []string{Hints, ReadRepair, AntiEntropy}

// The reasons for a repair that is not routine.
const (
	Fallback    = "fallback"    // the node handed off records that it stored as a fallback node
	Manual      = "manual"      // an operator started the exchange
	CatchUp     = "catch-up"    // the node needed all of the peer's records, for example after data loss
	Rebalancing = "rebalancing" // the node copied partitions for a new layout
)

// Entry describes one repair, or consecutive batches of it.
type Entry struct {
	At           time.Time `json:"at"` // when the repair finished
	Microseconds int64     `json:"microseconds"`
	Kind         string    `json:"kind"`             // hints, read-repair or anti-entropy
	Reason       string    `json:"reason,omitempty"` // fallback, manual, catch-up or rebalancing; absent for a routine repair
	Node         string    `json:"node"`             // the node that ran the repair
	// Peer is the other side of an exchange, or the replica that received the hints or the read repair.
	Peer string `json:"peer"`
	// Sent counts the keys that the peer has stored. Each item of a collection counts as a key.
	Sent       uint64 `json:"keys_sent"`
	Received   uint64 `json:"keys_received"`        // keys that the node fetched from the peer
	Partitions int    `json:"partitions,omitempty"` // partitions whose Merkle trees were compared
	// Hashes counts the compared hashes at all levels of the Merkle trees, down to those of single records.
	Hashes  uint64        `json:"hashes_compared,omitempty"`
	Bucket  string        `json:"bucket,omitempty"`  // the bucket of a read repair
	Key     jsontext.Text `json:"key,omitempty"`     // the key of a read repair
	Sources []string      `json:"sources,omitempty"` // the replicas from which a read repair copied the key
}

func (e *Entry) startTime() time.Time {
	return e.At.Add(-time.Duration(e.Microseconds) * time.Microsecond)
}

// isContinuedBy reports whether next, which has the same kind, is another batch of the same repair.
func (e *Entry) isContinuedBy(next Entry) bool {
	return e.Kind != ReadRepair && e.Peer == next.Peer && e.Reason == next.Reason && next.startTime().Sub(e.At) <= maxBatchGap
}

// addBatch extends e by a batch that finished earlier.
func (e *Entry) addBatch(earlier Entry) {
	e.Microseconds = max(e.Microseconds, e.At.Sub(earlier.startTime()).Microseconds())
	e.Sent += earlier.Sent
	e.Received += earlier.Received
	e.Partitions += earlier.Partitions
	e.Hashes += earlier.Hashes
}

// Log is the repair log of one node. It is safe for concurrent use.
type Log struct {
	self   kv.NodeID
	nameOf func(kv.NodeID) string

	mu      sync.Mutex
	repairs map[string][]Entry // by kind, oldest first
	idle    []Entry            // at most one for each peer, oldest first
}

// New returns an empty log for the node self.
func New(self kv.NodeID, nameOf func(kv.NodeID) string) *Log {
	return &Log{self: self, nameOf: nameOf, repairs: make(map[string][]Entry)}
}

// Add records a repair that has just finished, and sets the entry's time, duration and node names. An entry
// without any transferred key is an idle exchange. A nil Log records nothing.
func (l *Log) Add(e Entry, took time.Duration, peer kv.NodeID, sources ...kv.NodeID) {
	if l == nil {
		return
	}
	e.Node, e.Peer = l.nameOf(l.self), l.nameOf(peer)
	for _, id := range sources {
		e.Sources = append(e.Sources, l.nameOf(id))
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	e.At, e.Microseconds = time.Now().UTC(), took.Microseconds()
	if e.Sent+e.Received > 0 {
		l.repairs[e.Kind] = appendEntry(l.repairs[e.Kind], e)
		return
	}
	l.idle = appendEntry(slices.DeleteFunc(l.idle, func(old Entry) bool { return old.Peer == e.Peer }), e)
}

// appendEntry appends e to list. It combines e with an earlier batch, or drops the oldest entry if the list is full.
func appendEntry(list []Entry, e Entry) []Entry {
	if i := slices.IndexFunc(list, func(old Entry) bool { return old.isContinuedBy(e) }); i >= 0 {
		e.addBatch(list[i])
		list = slices.Delete(list, i, i+1)
	}
	if len(list) == MaxEntries {
		list = slices.Delete(list, 0, 1)
	}
	return append(list, e)
}

// Entries returns copies of the repairs, and of the latest idle exchange with each peer. Use [SelectNewest] to sort them.
func (l *Log) Entries() (repairs, idle []Entry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, kind := range Kinds {
		repairs = append(repairs, l.repairs[kind]...)
	}
	return repairs, slices.Clone(l.idle)
}

// SelectNewest returns up to limit of the entries that match, newest first. The result is never nil.
func SelectNewest(entries []Entry, limit int, matches func(Entry) bool) []Entry {
	out := slices.DeleteFunc(append([]Entry{}, entries...), func(e Entry) bool { return !matches(e) })
	slices.SortStableFunc(out, func(a, b Entry) int { return b.At.Compare(a.At) })
	return out[:min(len(out), limit)]
}
