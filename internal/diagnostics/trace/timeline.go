package trace

import (
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// Timeline is the trace of one request.
type Timeline struct {
	Request
	Summary

	ID           string    `json:"id"`
	Node         string    `json:"node"` // the node that received the request
	Start        time.Time `json:"start"`
	Microseconds int64     `json:"microseconds"`     // time until the response was ready; events may end later
	Status       int       `json:"status,omitempty"` // status of an HTTP response
	Error        string    `json:"error,omitempty"`  // error code of the response, such as "timeout" or "not_found"

	// Complete is false while work that the request has started is still in progress.
	Complete bool    `json:"complete"`
	Nodes    []Node  `json:"nodes"`                    // the nodes that the events name
	Events   []Event `json:"events"`                   // ordered by start; an event follows its parent
	Dropped  int     `json:"dropped_events,omitempty"` // events beyond [MaxEvents]
}

// Request describes a client's request, in the terms of the slow log.
type Request struct {
	Protocol    string        `json:"protocol"` // "http" or "redis"
	Command     string        `json:"command"`  // such as "PUT /kv/" or "LPUSH"
	Bucket      string        `json:"bucket,omitempty"`
	Key         jsontext.Text `json:"key,omitempty"`
	Traceparent string        `json:"traceparent,omitempty"`

	// Scheme and Path are those of an HTTP request's URL, without the key. Only an [Exporter] receives them.
	Scheme string `json:"-"`
	Path   string `json:"-"`
}

// Node describes a node, as seen from the one that received the request.
type Node struct {
	Name string `json:"name"`
	Zone string `json:"zone,omitempty"`
	// RoundTripMicroseconds is the network's usual round-trip time, or 0 if it has not been measured.
	RoundTripMicroseconds int64 `json:"round_trip_microseconds"`
}

// Event is a step of a request.
type Event struct {
	ID     int    `json:"id"`               // positive, and unique in the timeline
	Parent int    `json:"parent,omitempty"` // the call that caused this event on another node
	Kind   Kind   `json:"kind"`
	Node   string `json:"node"`           // where the event happened
	Peer   string `json:"peer,omitempty"` // the node that was called, or that the event is about
	// StartMicroseconds counts from the start of the request. It is an estimate for an event with a parent.
	StartMicroseconds int64  `json:"start_microseconds"`
	Microseconds      int64  `json:"microseconds"` // 0 for an instant
	Text              string `json:"text"`         // describes the event to people, without Node, the times and Error
	Error             string `json:"error,omitempty"`
	Late              bool   `json:"late,omitempty"`    // the event ended after the response was ready
	Pending           bool   `json:"pending,omitempty"` // the event has not ended; Microseconds is its duration so far

	// For a call to another node, PeerMicroseconds is how long that node worked on it, and RoundTripMicroseconds is the
	// network's usual round-trip time. Each is 0 if it is unknown.
	PeerMicroseconds      int64 `json:"peer_microseconds,omitempty"`
	RoundTripMicroseconds int64 `json:"round_trip_microseconds,omitempty"`

	Placement *Placement `json:"placement,omitempty"` // set for [KindPlan]
}

// Placement says where the ring places a key.
type Placement struct {
	Bucket    string        `json:"bucket"`
	Key       jsontext.Text `json:"key"`
	Partition int           `json:"partition"`
	Replicas  []string      `json:"replicas"`
}

// Kind classifies an [Event].
type Kind string

// The kinds of instants.
const (
	KindPlan     Kind = "plan"     // the key's partition and replicas were looked up
	KindHedge    Kind = "hedge"    // Peer is asked too, because a reply is late
	KindFallback Kind = "fallback" // Peer is asked in place of a replica
	KindQuorum   Kind = "quorum"   // enough replicas have replied or, with an error, too few
	KindStale    Kind = "stale"    // Peer has returned an outdated record
	KindHint     Kind = "hint"     // Peer has missed the write, and gets a hint
	KindHome     Kind = "home"     // Peer is tried as the key's home
	KindResponse Kind = "response" // the response is ready
)

// The kinds of events with a duration.
const (
	KindWait    Kind = "wait"    // a wait outside the store: for admission, a key's lock or a connection
	KindForward Kind = "forward" // Peer executes the request
	KindRead    Kind = "read"    // a read from Peer, which may be Node itself
	KindWrite   Kind = "write"   // a write to Peer
	KindCall    Kind = "call"    // any other call to Peer
	KindQueue   Kind = "queue"   // a write waits in the store's queue
	KindSync    Kind = "sync"    // the store commits a write, and syncs it if required
	KindRepair  Kind = "repair"  // read repair of Peer or, without Peer, the comparison that precedes it
)

// IsVisible reports whether a client may read all buckets that the timeline names.
func (t *Timeline) IsVisible(canRead func(bucket string) bool) bool {
	for i := range t.Events {
		if p := t.Events[i].Placement; p != nil && !canRead(p.Bucket) {
			return false
		}
	}
	return t.Bucket == "" || canRead(t.Bucket)
}

// isPart reports whether t is one node's part of another node's trace.
func (t *Timeline) isPart() bool { return t.Protocol == "" }
