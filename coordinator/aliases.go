package coordinator

import (
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/home"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/procedure"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Configuration and statistics.
type (
	// Config holds the settings and dependencies of a [Coordinator].
	Config = fanout.Config
	// Defaults holds the options that apply where a request sets none.
	Defaults = fanout.Defaults
	// Stats holds the counters of a [Coordinator].
	Stats = fanout.Stats
)

// The type of a request's quorum size.
type (
	// Count is the r or w of a request: how many replicas must reply.
	Count = quorum.Count
)

// Types for request options, writes, collection items and key listings. Nodes also send these to each other.
type (
	// Options holds the settings that every request may choose, such as n, r and w.
	Options = message.Options
	// Durability selects whether replicas sync a write before they acknowledge it.
	Durability = message.Durability
	// Hedge selects when a read contacts more replicas than it needs, and whether a write avoids a slow coordinator.
	Hedge = message.Hedge
	// Condition is a precondition on the ETag or the existence of a key's value.
	Condition = message.Condition
	// Put is a request to write or delete a value.
	Put = message.Put
	// PutResult is the result of a successful [Put].
	PutResult = message.PutResult
	// Op is one operation, such as set or remove, of a [Mutation].
	Op = message.Op
	// OpDone is the result of an [Op].
	OpDone = message.OpDone
	// Item identifies one element of a key's collection, such as a hash field.
	Item = message.Item
	// Precondition restricts the kinds of data that a key may hold for a mutation to succeed.
	Precondition = message.Precondition
	// Range selects a range of names in one of a key's collections, such as its hash fields.
	Range = message.Range
	// Page holds the stored records of some items of a collection, starting at the beginning of a [Range].
	Page = message.Page
	// ItemCount is one replica's count of the items in one of a key's collections.
	ItemCount = message.ItemCount
	// Presence says how many values, and which kinds of collections, a client can see under a key.
	Presence = message.Presence
	// Procedure is a request to run code, such as a Redis script, atomically on a key.
	Procedure = message.Procedure
	// ReadSet describes the state of a key on which the writes of a [Procedure] depend.
	ReadSet = message.ReadSet
	// Snapshot checks that several reads see one version of a key.
	Snapshot = message.Snapshot
)

// Reads and their results.
type (
	// MemoryBudget reserves memory for the values that a read fetches.
	MemoryBudget = read.MemoryBudget
	// SharingBudget is a [MemoryBudget] that lets concurrent requests share one copy of a large value.
	SharingBudget = read.SharingBudget
	// Get is a request to read the values of a key.
	Get = read.Get
	// GetResult is the result of a [Get].
	GetResult = read.GetResult
	// Value is one sibling in the result of a [Get].
	Value = read.Value
	// Query is a request to read a key's value and some items of its collections, such as hash fields.
	Query = read.Query
	// QueryResult is the result of a [Query].
	QueryResult = read.QueryResult
	// Entry is a key's value, or one item of its collections, as a client sees it.
	Entry = read.Entry
	// EntryPage holds one page of the collection items in a [Range], without removed or expired ones.
	EntryPage = read.EntryPage
	// Absence tells whether a key without visible data was deleted, has expired or never existed.
	Absence = read.Absence
	// ScoreQuery is a request to read the members of a sorted set by score.
	ScoreQuery = read.ScoreQuery
	// ScoredMember is a member of a sorted set with its score.
	ScoredMember = read.ScoredMember
	// Explanation shows an operator the state of a key on each of its replicas.
	Explanation = read.Explanation
	// ReplicaState is the state of a key on one node, as part of an [Explanation].
	ReplicaState = read.ReplicaState
)

// Types for listing the keys of a bucket.
type (
	// List is a request to list the keys of a bucket.
	List = list.List
	// IndexQuery makes a [List] a query of a secondary index.
	IndexQuery = list.IndexQuery
	// Sweep decides which replicas a request on a whole bucket needs.
	Sweep = list.Sweep
	// ListResult is one page of the result of a [List].
	ListResult = list.Result
	// ListedKey is one key in a listing.
	ListedKey = list.ListedKey
)

// The levels of [List.Detail]: see [message.Detail].
const (
	DetailMetadata  = message.DetailMetadata
	DetailValues    = message.DetailValues
	DetailItems     = message.DetailItems
	DetailItemSizes = message.DetailItemSizes
)

// Types for changing the items of collections, such as set members and hash fields.
type (
	// Mutation is a request to change a key's value and collection items atomically.
	Mutation = write.Mutation
	// MutationResult is the result of a successful [Mutation].
	MutationResult = write.MutationResult
	// Change holds the operations on one key, in a transaction that changes several keys.
	Change = write.Change
)

// Procedures: code, such as a Redis script, that runs on a replica of its key.
type (
	// Runner executes the code of procedures, such as Redis scripts.
	Runner = procedure.Runner
	// Txn is the transaction through which a procedure, such as a script, reads and writes its key.
	Txn = procedure.Txn
	// Effect is a side effect of a script or command outside the store, such as publishing messages.
	Effect = procedure.Effect
	// KeyState is the state of a key when a procedure, such as a script, first accesses it.
	KeyState = procedure.KeyState
)

// Options, operations and limits. Package message documents them.
const (
	DurabilityDefault   = message.DurabilityDefault
	DurabilitySync      = message.DurabilitySync
	DurabilityAsync     = message.DurabilityAsync
	HedgeAuto           = message.HedgeAuto
	HedgeOff            = message.HedgeOff
	HedgeAll            = message.HedgeAll
	VerbSet             = message.VerbSet
	VerbAdd             = message.VerbAdd
	VerbRemove          = message.VerbRemove
	VerbExpire          = message.VerbExpire
	VerbSettle          = message.VerbSettle
	PreconditionNone    = message.PreconditionNone
	PreconditionAny     = message.PreconditionAny
	PreconditionKind    = message.PreconditionKind
	PreconditionExists  = message.PreconditionExists
	PreconditionNoItems = message.PreconditionNoItems
	MaxOps              = message.MaxOps
	MaxMutationBytes    = message.MaxMutationBytes
	MaxStepBytes        = home.MaxStepBytes
	MaxRange            = message.MaxRange
	MaxList             = message.MaxList
	MaxTimeout          = message.MaxTimeout
	MinTTL              = message.MinTTL
	MaxTTL              = message.MaxTTL
	ObjectBytes         = message.ObjectBytes
	SiblingsMax         = message.SiblingsMax
	WriteIDWindow       = message.WriteIDWindow
)

// The named values of r and w. Package quorum documents them.
var (
	One         = quorum.One
	Quorum      = quorum.Quorum
	All         = quorum.All
	EachQuorum  = quorum.EachQuorum
	LocalQuorum = quorum.LocalQuorum
)

// VoteLifetime is how long a request counts the replicas' replies without confirming them. A replica that has lost data must wait
// longer before it catches up.
const VoteLifetime = fanout.VoteLifetime

// ErrChanged reports that a key has changed since a procedure, such as a script, read it. The procedure must
// run again.
var ErrChanged = message.ErrChanged

// EntryOf returns the value that a client sees in the record r. Versions that were written before the time in
// the parameter "over" count as expired. See [read.EntryOf].
func EntryOf(name string, r kv.Record, policy bucket.Policy, over kv.HLC) (s Entry, last kv.Version) {
	return read.EntryOf(name, r, r.ViewSince(policy.IsLWW(), over))
}

// VisibleValues returns the values that a client sees in the record r at the given time, and whether r holds
// a tombstone. If r holds a counter, the counter's total is returned as the first value, with a made-up
// version.
func VisibleValues(policy bucket.Policy, r kv.Record, now time.Time) (values []kv.Version, deleted bool) {
	view := r.View(policy.IsLWW(), now)
	return view.Values(), view.Deleted()
}

// IsDiskFull reports whether a key's home has failed because its own disk is full, or that of another replica.
func IsDiskFull(err error) bool { return read.IsDiskFull(err) }

// ValueRead is one key of [Coordinator.ReadValues], with its result.
type ValueRead = read.ValueRead

// FewReplicasError means that a monotonic read must be repeated with a smaller n.
type FewReplicasError = read.FewReplicasError

// SharedGet is one read of [Coordinator.GetAll], with its result.
type SharedGet = read.SharedGet
