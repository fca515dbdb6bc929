package schema

import "github.com/starling-kv/starling/internal/diagnostics/whatif"

// History is a time series of a node's activity. The slices are parallel, and each sample covers the time
// since the previous one.
type History struct {
	At           []int64  `json:"at"` // time of each sample, in Unix seconds
	Refused      []uint32 `json:"refused"`
	Stale        []uint32 `json:"stale"` // number of replica replies that lacked a version that another replica had
	Healed       []uint32 `json:"healed"`
	PendingHints []uint32 `json:"owed"` // hints waiting for delivery at the time of the sample
	// Reads and Writes hold a latency histogram for each sample. The first histogram bucket ends at 128 µs,
	// each further one doubles the bound, and trailing empty buckets are omitted.
	Reads  [][]uint32 `json:"reads"`
	Writes [][]uint32 `json:"writes"`
	// HomeChanges counts the times that the node became the home (leader) of a partition's linearizable keys.
	HomeChanges []uint32 `json:"home_changes"`
	// Redis is nil if the node has no Redis port. Refused, Reads and Writes above cover only HTTP requests.
	Redis *RedisHistory `json:"redis,omitempty"`
}

// RedisHistory is the activity on a node's Redis port. Its slices are parallel to those of the [History].
type RedisHistory struct {
	Commands []uint32 `json:"commands"` // all commands, including those that use no data
	Reads    []uint32 `json:"reads"`
	Writes   []uint32 `json:"writes"`
	Errors   []uint32 `json:"errors"`   // all error replies, including those for clients' mistakes
	Failures []uint32 `json:"failures"` // commands that the cluster could not serve
	// Latencies holds a histogram of the reads and writes together for each sample, in the format of [History.Reads].
	Latencies [][]uint32 `json:"latencies"`
	// Connections and Blocked count the connected clients, and those waiting in a blocking command, at the time of
	// the sample.
	Connections []uint32 `json:"connections"`
	Blocked     []uint32 `json:"blocked"`
}

// WhatIf is the response to /whatif: an estimate of the staleness and latency that requests would have had
// with another n, r or w.
type WhatIf struct {
	whatif.Report

	Period whatif.Period `json:"period"`
	// Busiest lists the buckets with the most traffic, among those that the client may read. It is empty in a
	// report on one bucket.
	Busiest []whatif.Traffic  `json:"busiest,omitempty"`
	Nodes   []string          `json:"nodes"`            // nodes whose sampled requests went into the estimate
	Silent  map[string]string `json:"silent,omitempty"` // for each node that contributed no samples, the reason, by node name
}
