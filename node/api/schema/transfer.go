package schema

import (
	"encoding/json"
	"time"
)

// TransferTimeout is the server's time limit for one request to /export/ or /import/.
const TransferTimeout = time.Minute

// ParamNonAtomic is the query parameter that lets an import or a copy write a key in several steps.
const ParamNonAtomic = "non_atomic"

// MaxImportLines is the most lines that one request to /import/ may have.
const MaxImportLines = 500

// ExportPage is the response to GET /export/{bucket}. Unless Next is empty, the client passes it as the query
// parameter "after" to get the next page.
type ExportPage struct {
	Lines  []json.RawMessage `json:"lines"`
	Next   string            `json:"next,omitempty"`
	Unread []string          `json:"unread,omitempty"` // the nodes whose replicas were left out
}

// ImportResult is the response to POST /import/{bucket}.
type ImportResult struct {
	Keys    int `json:"keys"`    // number of keys whose first part was stored
	Expired int `json:"expired"` // number of keys that were skipped because they have expired
}

// The routes on a whole bucket need the replicas of its keys with a smaller n, unless the parameter ParamQuorumOnly is
// true. QuorumOnlyAdvice ends their error if such a replica is unreachable.
const (
	ParamQuorumOnly  = "quorum_only"
	QuorumOnlyAdvice = "leave out the keys with a smaller n with --quorum-only (" + ParamQuorumOnly + "=true)"
)
