package kv

import (
	"errors"
	"strings"
	"time"
)

// ErrDamaged is matched by errors that report unreadable records on this node, or Merkle trees that disagree
// with the records. Other replicas may still have the missing data.
var ErrDamaged = errors.New("records or Merkle trees on this disk are damaged")

// Outcome tells whether a write that returned an error may nevertheless have been applied.
type Outcome string

// The possible values of [Outcome] for a failed write. A successful write has none.
const (
	// NotApplied means that the write is not visible and never will be. The coordinating replica neither
	// committed it nor sent it to another node.
	NotApplied Outcome = "not_applied"
	// Unknown means that the write may be visible, now or later. Retry it with the same write id, or read the
	// key to find out.
	Unknown Outcome = "unknown"
)

// Code identifies the kind of an error. Codes are stable across releases, so programs can test for them.
type Code string

// The error codes that clients can receive.
const (
	CodeBadRequest      Code = "bad_request"       // the request is malformed or invalid
	CodeBadContext      Code = "bad_context"       // the context token is malformed, forged, or for another key
	CodeContextExpired  Code = "context_expired"   // the context token is too old; read the key again
	CodeBadSession      Code = "bad_session"       // the session token is malformed, forged or expired
	CodeNotFound        Code = "not_found"         // the key has no value
	CodePrecondition    Code = "precondition"      // a condition such as If-Match or If-None-Match failed
	CodeContextRequired Code = "context_required"  // a delete or a conditional write lacks a causal context
	CodeTooLarge        Code = "too_large"         // a size limit was exceeded
	CodeTooManySiblings Code = "too_many_siblings" // the key's siblings must be merged before another is added
	CodeWriteIDExpired  Code = "write_id_expired"  // the write id is too old to tell a retry from a new write
	CodeWriteIDReused   Code = "write_id_reused"   // the write id was already used for a different value
	CodeNotNumber       Code = "not_number"        // an increment found a non-numeric value, or is out of range
	CodeWrongKind       Code = "wrong_kind"        // the key holds a different data type than the request expects
	CodeTaken           Code = "taken"             // another key has the same value in a unique index
	CodeQuorumUnreached Code = "quorum_unreached"  // too few replicas replied successfully
	CodeTimeout         Code = "timeout"           // the request's timeout expired
	CodeStale           Code = "stale"             // too few replicas have all the writes that the request's causal context covers
	CodeOverloaded      Code = "overloaded"        // a queue is full; try again later
	CodeDiskFull        Code = "disk_full"         // there is not enough disk space
	CodeOverQuota       Code = "over_quota"        // the bucket has reached its quota
	CodeLinkedBucket    Code = "linked_bucket"     // the feature is unavailable in a bucket that is linked to another cluster
	CodeNotReady        Code = "not_ready"         // the node is not serving requests, for example before it has joined a cluster
	CodeNoAccess        Code = "no_access"         // the request has no valid access token
	CodeLacksRole       Code = "lacks_role"        // the access token does not permit the request
	CodeOverRate        Code = "over_rate"         // the access token's rate limit was exceeded
	CodeInternal        Code = "internal"          // an internal error occurred in the node
)

// KeepDirectory is the advice that error messages give to operators when a data directory is damaged beyond
// repair.
const KeepDirectory = "keep the data directory, which may have the only copy of some keys, and restore it from a backup; " +
	"or, if other members have copies, start the node with another, empty directory and --rejoin-empty"

// Error is an error that a node reports to a client. Message names the remedy if there is one. For a quorum
// failure, N, R and W are the request's settings, and Acked, Hinted and Failed list nodes by name.
type Error struct {
	Code       Code          `json:"code"`
	Message    string        `json:"message"`
	Outcome    Outcome       `json:"outcome,omitempty"`
	N          int           `json:"n,omitempty"`
	R          int           `json:"r,omitempty"`
	W          int           `json:"w,omitempty"`
	Acked      []string      `json:"acked,omitempty"`
	Hinted     []string      `json:"hinted,omitempty"`
	Failed     []Failure     `json:"failed,omitempty"`
	WriteID    string        `json:"write_id,omitempty"`
	RetryAfter time.Duration `json:"-"`
	// Context is the key's current causal context. It is set on errors after which a client may want to
	// write, such as status 404 and 412.
	Context string `json:"-"`
	// Requests holds the indexes, from 0, of the requests that made an atomic batch fail.
	Requests []int `json:"requests,omitempty"`
	// Final is true if no attempt with this write ID has been or will be applied, even one whose outcome was unknown.
	Final bool `json:"final,omitempty"`
}

// Failure tells why one node did not count toward a quorum.
type Failure struct {
	Node   string `json:"node"`
	Reason string `json:"reason"`
}

// Error returns the code, the message and the outcome on one line.
func (e *Error) Error() string {
	parts := []string{string(e.Code), e.Message}
	if e.Outcome != "" {
		parts = append(parts, "outcome "+string(e.Outcome))
	}
	return strings.Join(parts, ": ")
}
