// Package slowlog keeps a node's most recent slow requests, from both the HTTP and the Redis port.
//
// Invariants:
//
//   - An entry names the command and its keys. It has no field for a value, a query string or a password.
//   - Memory is bounded: the log holds at most [MaxEntries] entries, and shortens their keys.
//   - A request that is not slow costs one atomic load.
package slowlog

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

const (
	// DefaultThreshold is the latency from which a request is slow, unless the operator sets another.
	DefaultThreshold = 100 * time.Millisecond
	// MaxEntries is the number of entries that a node keeps.
	MaxEntries = 128
	// MaxKeys is the number of keys that an entry may name.
	MaxKeys = 8
	// maxNameBytes is the length to which the names of keys and clients are shortened.
	maxNameBytes = 256
)

// The protocols by which a request can arrive.
const (
	HTTP  = "http"
	Redis = "redis"
)

// Entry describes one slow request.
type Entry struct {
	trace.Summary

	ID           int64     `json:"id"`             // counts the node's slow requests, from 0 at each start
	Node         string    `json:"node,omitempty"` // set when the logs of several nodes are merged
	At           time.Time `json:"at"`             // when the request finished
	Microseconds int64     `json:"microseconds"`
	Protocol     string    `json:"protocol"`
	// Command is the name of a Redis command, such as "CLIENT LIST", or an HTTP method and route, such as "PUT /kv/".
	Command string `json:"command"`
	// Bucket decides who may see the entry. It is empty if the request is not limited to one bucket.
	Bucket string          `json:"bucket,omitempty"`
	Keys   []jsontext.Text `json:"keys,omitempty"`
	// Omitted is the number of a Redis command's arguments that are not in Keys.
	Omitted int `json:"omitted_arguments,omitempty"`
	// Pipelined is the number of Redis commands that ran concurrently, if there were several. The entry names
	// the one that finished last.
	Pipelined  int    `json:"pipelined,omitempty"`
	Status     int    `json:"status,omitempty"` // status of an HTTP response
	Client     string `json:"client,omitempty"` // the client's address
	ClientName string `json:"client_name,omitempty"`

	Traceparent string `json:"traceparent,omitempty"` // the W3C header of an HTTP request
}

// Log is the slow log of one node. The zero value is an empty log with the default threshold. It is safe for
// concurrent use.
type Log struct {
	threshold atomic.Int64

	mu      sync.Mutex
	entries []Entry // oldest first
	nextID  int64
}

// Threshold returns the latency from which a request belongs in the log.
func (l *Log) Threshold() time.Duration {
	return cmp.Or(time.Duration(l.threshold.Load()), DefaultThreshold)
}

// SetThreshold changes the threshold for later requests. Zero selects [DefaultThreshold].
func (l *Log) SetThreshold(d time.Duration) { l.threshold.Store(int64(d)) }

// Add records a request that has just finished, and drops the oldest entry if the log is full. It sets the
// entry's ID, time and duration, and takes ownership of e.Keys.
func (l *Log) Add(e Entry, took time.Duration) {
	e.At, e.Microseconds = time.Now().UTC(), took.Microseconds()
	e.Bucket, e.ClientName = strings.Clone(e.Bucket), shortenName(e.ClientName)
	for i, key := range e.Keys {
		e.Keys[i] = jsontext.Text(shortenName(string(key)))
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	e.ID = l.nextID
	l.nextID++
	l.entries = append(l.entries[max(0, len(l.entries)+1-MaxEntries):], e)
}

// shortenName returns a copy of name, cut to maxNameBytes. The copy does not keep a larger string in memory.
func shortenName(name string) string {
	if len(name) > maxNameBytes {
		return name[:maxNameBytes] + "..."
	}
	return strings.Clone(name)
}

// Entries returns a copy of the log, newest first.
func (l *Log) Entries() []Entry {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := append([]Entry{}, l.entries...)
	slices.Reverse(all)
	return all
}

// Reset removes all entries. Later entries continue the sequence of IDs.
func (l *Log) Reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries = nil
}

// Redact reduces entries, in place, to the part that a client may see: the requests in the buckets that it may
// read. Only an admin also sees who sent them.
func Redact(entries []Entry, canRead func(bucket string) bool, isAdmin bool) []Entry {
	entries = slices.DeleteFunc(entries, func(e Entry) bool { return !canRead(e.Bucket) })
	if !isAdmin {
		for i := range entries {
			entries[i].Client, entries[i].ClientName = "", ""
		}
	}
	return entries
}
