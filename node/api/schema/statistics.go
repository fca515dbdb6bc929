package schema

import "github.com/starling-kv/starling/internal/whatif"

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
