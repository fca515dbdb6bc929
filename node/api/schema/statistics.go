package schema

import "github.com/starling-kv/starling/internal/whatif"

// History is a row of samples, each of what happened since the one before.
type History struct {
	At      []int64  `json:"at"` // Unix seconds
	Refused []uint32 `json:"refused"`
	Stale   []uint32 `json:"stale"` // answers of replicas that lacked what others held
	Healed  []uint32 `json:"healed"`
	Owed    []uint32 `json:"owed"` // hints for other nodes, at that moment
	// Reads and Writes have the counts of [Latencies], without the zeros at the end.
	Reads  [][]uint32 `json:"reads"`
	Writes [][]uint32 `json:"writes"`
}

// WhatIf is the estimate of what requests would have got with another n, r or w.
type WhatIf struct {
	whatif.Report

	Period whatif.Period `json:"period"`
	// Busiest are buckets that the client may read. A report on one bucket has none.
	Busiest []whatif.Traffic  `json:"busiest,omitempty"`
	Nodes   []string          `json:"nodes"`            // whose samples count
	Silent  map[string]string `json:"silent,omitempty"` // why those of other nodes do not
}
