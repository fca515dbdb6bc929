package schema

import (
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

// Trace is the response to GET /traces/{id}.
type Trace = trace.Timeline

// SlowLog is the response to GET /slowlog.
type SlowLog struct {
	Entries []slowlog.Entry `json:"entries"` // newest first
	// Thresholds has the threshold of each node that contributed, as a duration such as "100ms", by node name.
	Thresholds map[string]string `json:"thresholds"`
	Silent     map[string]string `json:"silent,omitempty"` // for each node that did not contribute, the reason, by node name
}

// SlowLogThreshold is the body of PUT /slowlog/threshold, and the response to that route and to POST /slowlog/reset.
type SlowLogThreshold struct {
	Threshold string `json:"threshold"` // a duration such as "100ms"
}

// HotKeys is the response to GET /hotkeys.
type HotKeys struct {
	Keys   []hotkeys.Key     `json:"keys"`             // busiest first
	Nodes  []string          `json:"nodes"`            // nodes whose samples went into the estimate
	Silent map[string]string `json:"silent,omitempty"` // for each node that did not contribute, the reason, by node name
}

// RepairLog is the response to GET /repair-log.
type RepairLog struct {
	Entries []repairlog.Entry `json:"entries"` // repairs that transferred keys, newest first
	// Idle has each node's latest anti-entropy exchange with each peer that found no difference, newest first.
	Idle   []repairlog.Entry `json:"idle"`
	Silent map[string]string `json:"silent,omitempty"` // for each node that did not contribute, the reason, by node name
}

// LogLevel is the body of PUT /log-level, and the response to that route.
type LogLevel struct {
	Level string `json:"level"` // debug, info, warn or error
}
