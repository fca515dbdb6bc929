package coordinator

import (
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/home"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Configuration and statistics.
type (
	// Config is [fanout.Config].
	Config = fanout.Config
	// Defaults is [fanout.Defaults].
	Defaults = fanout.Defaults
	// Stats is [fanout.Stats].
	Stats = fanout.Stats
)

// Replica counts.
type (
	// Count is [quorum.Count].
	Count = quorum.Count
)

// Request options, writes, and the parts of items and listings that also travel between nodes.
type (
	// Options is [message.Options].
	Options = message.Options
	// Durability is [message.Durability].
	Durability = message.Durability
	// Hedge is [message.Hedge].
	Hedge = message.Hedge
	// Condition is [message.Condition].
	Condition = message.Condition
	// Put is [message.Put].
	Put = message.Put
	// PutDone is [message.PutDone].
	PutDone = message.PutDone
	// Op is [message.Op].
	Op = message.Op
	// OpDone is [message.OpDone].
	OpDone = message.OpDone
	// Item is [message.Item].
	Item = message.Item
	// Premise is [message.Premise].
	Premise = message.Premise
	// Range is [message.Range].
	Range = message.Range
	// Page is [message.Page].
	Page = message.Page
	// ItemCount is [message.ItemCount].
	ItemCount = message.ItemCount
	// Presence is [message.Presence].
	Presence = message.Presence
	// Program is [message.Program].
	Program = message.Program
	// Seen is [message.Seen].
	Seen = message.Seen
	// Reading is [message.Reading].
	Reading = message.Reading
)

// Reads and their results.
type (
	// Room is [read.Room].
	Room = read.Room
	// SharingRoom is [read.SharingRoom].
	SharingRoom = read.SharingRoom
	// Get is [read.Get].
	Get = read.Get
	// Got is [read.Got].
	Got = read.Got
	// Value is [read.Value].
	Value = read.Value
	// Look is [read.Look].
	Look = read.Look
	// Looked is [read.Looked].
	Looked = read.Looked
	// Shown is [read.Shown].
	Shown = read.Shown
	// Shelf is [read.Shelf].
	Shelf = read.Shelf
	// Absence is [read.Absence].
	Absence = read.Absence
	// ByScore is [read.ByScore].
	ByScore = read.ByScore
	// Scored is [read.Scored].
	Scored = read.Scored
	// Explanation is [read.Explanation].
	Explanation = read.Explanation
	// Holding is [read.Holding].
	Holding = read.Holding
)

// Listings.
type (
	// List is [list.List].
	List = list.List
	// Listed is [list.Listed].
	Listed = list.Listed
	// ListedKey is [list.ListedKey].
	ListedKey = list.ListedKey
)

// Mutations of items.
type (
	// Edit is [write.Edit].
	Edit = write.Edit
	// Edited is [write.Edited].
	Edited = write.Edited
	// Change is [write.Change].
	Change = write.Change
)

// Programs: procedures that run at a replica of their key.
type (
	// Runner is [home.Runner].
	Runner = home.Runner
	// Turn is [home.Turn].
	Turn = home.Turn
	// Effect is [home.Effect].
	Effect = home.Effect
	// Opened is [home.Opened].
	Opened = home.Opened
)

// Options, operations and limits. Package message documents them.
const (
	DurabilityDefault = message.DurabilityDefault
	DurabilitySync    = message.DurabilitySync
	DurabilityAsync   = message.DurabilityAsync
	HedgeAuto         = message.HedgeAuto
	HedgeOff          = message.HedgeOff
	HedgeAll          = message.HedgeAll
	VerbSet           = message.VerbSet
	VerbAdd           = message.VerbAdd
	VerbRemove        = message.VerbRemove
	VerbExpire        = message.VerbExpire
	VerbSettle        = message.VerbSettle
	PremiseNone       = message.PremiseNone
	PremiseAny        = message.PremiseAny
	PremiseKind       = message.PremiseKind
	PremiseSome       = message.PremiseSome
	PremiseValue      = message.PremiseValue
	MaxOps            = message.MaxOps
	MaxEditBytes      = message.MaxEditBytes
	MaxStepBytes      = home.MaxStepBytes
	MaxRange          = message.MaxRange
	MaxList           = message.MaxList
	MaxReadings       = message.MaxReadings
	MaxTimeout        = message.MaxTimeout
	MinTTL            = message.MinTTL
	MaxTTL            = message.MaxTTL
	ObjectBytes       = message.ObjectBytes
	WriteIDWindow     = message.WriteIDWindow
)

// The named values of r and w. Package quorum documents them.
var (
	One         = quorum.One
	Quorum      = quorum.Quorum
	All         = quorum.All
	EachQuorum  = quorum.EachQuorum
	LocalQuorum = quorum.LocalQuorum
)

// ErrChanged says that a key has changed since a program read it, so the program must run again.
var ErrChanged = message.ErrChanged

// ShownOf returns the value that a record shows, ignoring what was stamped before over. See [read.ShownOf].
func ShownOf(name string, r kv.Record, policy bucket.Policy, over kv.HLC) (s Shown, last kv.Version) {
	return read.ShownOf(name, r, policy, over)
}

// VisibleValues returns the values that a read of r shows at now, and whether r holds a tombstone.
// A counter is the first value, under a dot that r does not hold.
func VisibleValues(policy bucket.Policy, r kv.Record, now time.Time) (values []kv.Version, deleted bool) {
	return read.Visible(policy, r, now)
}
