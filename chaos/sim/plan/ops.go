package plan

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// OpKind is the kind of a client operation.
type OpKind string

// The operations on plain values.
const (
	Read   OpKind = "read"
	Write  OpKind = "write"
	Delete OpKind = "delete"
	Expire OpKind = "expire" // sets the TTL of the whole key, or removes it if Op.TTL is 0
)

// These operations work on counters and hash fields. Concurrent updates of those are merged automatically,
// and never produce siblings.
const (
	AddToCounter OpKind = "add"          // increments a counter by an amount that is unique to the operation
	SetField     OpKind = "set field"    // sets a hash field to a value that identifies the operation
	RemoveField  OpKind = "remove field" // removes a hash field
	Query        OpKind = "query"        // reads the counter and the hash fields
	PutNumber    OpKind = "put number"   // writes BaseNumber to the counter's key, without a causal context
)

// TakeNumber atomically takes the next sequence number from a key. No two calls may get the same number.
const TakeNumber OpKind = "take number"

// ChangeList atomically pushes or pops at one end of a list, and returns how many changes the list has had.
// The changes follow a fixed sequence, so each call can compute what the list should contain, and verify it.
//
// Do not change the string value. It is sent to the nodes, and so affects the simulation's trace.
const ChangeList OpKind = "shift"

// Increment adds one to a number, and returns the new value.
const Increment OpKind = "increment"

// IsTyped reports whether operations of this kind work on counters, hash fields or lists, or run an atomic
// read-modify-write, instead of reading or writing a plain value.
func (k OpKind) IsTyped() bool {
	return k == AddToCounter || k == SetField || k == RemoveField || k == Query || k == PutNumber || k.TakesNumber()
}

// TakesNumber reports whether an operation of this kind returns a unique, increasing number.
func (k OpKind) TakesNumber() bool { return k == TakeNumber || k == Increment || k == ChangeList }

// HashFields is the number of hash fields that operations use under one key.
const HashFields = 2

// counterSlots is the maximum number of increments on one counter. Each increment adds a different power of
// four: 1, 4, 16 and so on. Each base-4 digit of the total then shows how often one increment was applied.
const counterSlots = 29

// BaseNumber is the value that PutNumber writes to a counter. It is a single bit above all bits that
// increments use, so the two can be told apart.
const BaseNumber = 1 << (2 * counterSlots)

// Context selects the context token that an operation sends.
type Context string

// An operation can send no context token, the latest one, or an old one. OldContext picks any token that the
// client has received for the key.
const (
	NoContext   Context = "blind"
	LastContext Context = "context" // the token of the client's latest reply for the key
	OldContext  Context = "old context"
)

// Condition is the precondition of a write.
type Condition string

// The conditions. Overwrite has no precondition, and replaces all existing values.
const (
	Always    Condition = ""
	IfMatch   Condition = "if-match" // the key must still have the ETag that the client received with its context token
	IfAbsent  Condition = "if-none-match-any"
	Overwrite Condition = "overwrite"
)

// Op is one operation of one client. Its ID is its index in the original plan, before any operations were
// removed to minimize a failure. The ID also identifies the value that it writes.
type Op struct {
	ID      int
	At      time.Duration // earliest start; the operation also waits for the client's previous one
	Client  int
	Node    int // index of the machine that receives the request
	Key     int
	Kind    OpKind
	N, R, W int
	// ZoneQuorum, if set, is a per-zone quorum that the request sends in place of R and W. R and W then only
	// tell the checker the minimum number of replicas in that quorum.
	ZoneQuorum     coordinator.Count
	Sloppy         bool
	Async          bool
	HedgeAll       bool
	Context        Context
	Condition      Condition
	HasWriteID     bool
	Retry          bool // retry at other nodes with the same write ID until acknowledged, up to three times
	Large          bool
	TTL            time.Duration // time to live of the written value; 0 for no expiry
	Timeout        time.Duration
	Slot           int  // which hash field to use; for an increment, the amount is 4 to the power of Slot
	AtReplaced     bool // send the request to a stale process that runs on Node's old data directory
	BucketDefaults bool // send no n, r or w, so that the bucket's settings apply

	InSession         bool // send the client's session token
	MarksFirstAttempt bool // tell the node that the first try is not a retry

	ClockError time.Duration // how far the client's clock is ahead when it generates the write ID
	Upload     time.Duration // how long the first try takes to reach its node
	Patience   time.Duration // if not 0, the client retries after this time, while the first try continues
	// AwaitsFirst makes the client accept a success of the first try after that. The retry then continues unobserved.
	AwaitsFirst bool
}

// String returns the operation's line in a failure report.
func (o Op) String() string {
	words := []string{fmt.Sprintf("%10v client %d, node n%d: #%d %s k%d n=%d", o.At, o.Client, o.Node, o.ID, o.Kind, o.Key, o.N)}
	if o.Kind == Read {
		words = append(words, fmt.Sprintf("r=%d", o.R))
	} else {
		words = append(words, fmt.Sprintf("w=%d", o.W))
	}
	for _, flag := range []struct {
		on   bool
		word string
	}{
		{o.ZoneQuorum != coordinator.Count{}, o.ZoneQuorum.String()},
		{o.Sloppy, "sloppy"},
		{o.Async, "async"},
		{o.HedgeAll, "hedge=all"},
		{o.HasWriteID, "id"},
		{o.Retry, "retry"},
		{o.Large, "large"},
		{true, string(o.Context)},
		{o.Condition != Always, string(o.Condition)},
		{o.AtReplaced, "at replaced directory"},
		{o.BucketDefaults, "bucket defaults"},
		{o.InSession, "session"},
		{o.MarksFirstAttempt, "marks first attempt"},
		{o.ClockError != 0, "clock=" + o.ClockError.String()},
		{o.Upload != 0, "upload=" + o.Upload.String()},
		{o.Patience != 0, "patience=" + o.Patience.String()},
		{o.AwaitsFirst, "awaits first"},
	} {
		if flag.on {
			words = append(words, flag.word)
		}
	}
	if o.TTL > 0 {
		words = append(words, "ttl="+o.TTL.String())
	}
	return strings.Join(append(words, "timeout="+o.Timeout.String()), " ")
}

// Options returns the request options that the operation sends to the coordinator.
func (o Op) Options() coordinator.Options {
	out := coordinator.Options{
		N: o.N, R: quorum.Exactly(o.R), W: quorum.Exactly(o.W), Sloppy: o.Sloppy, Timeout: o.Timeout,
	}
	if o.ZoneQuorum != (coordinator.Count{}) {
		out.R, out.W = o.ZoneQuorum, o.ZoneQuorum
	}
	if o.BucketDefaults {
		out.N, out.R, out.W = 0, coordinator.Count{}, coordinator.Count{}
	}
	if o.Async {
		out.Durability = coordinator.DurabilityAsync
	}
	if o.HedgeAll {
		out.Hedge = coordinator.HedgeAll
	}
	return out
}

// Value returns the value that the operation writes. It contains the operation's ID, and is padded if the
// operation is Large.
func (o Op) Value() []byte {
	v := "value-" + strconv.Itoa(o.ID)
	if o.Large {
		v += strings.Repeat(".", kv.InlineLimit)
	}
	return []byte(v)
}

// IDOfValue returns the ID of the operation that wrote a value.
func IDOfValue(b []byte) (int, error) {
	text, _, _ := strings.Cut(string(b), ".")
	id, err := strconv.Atoi(strings.TrimPrefix(text, "value-"))
	if err != nil {
		return 0, fmt.Errorf("no operation wrote the value %q", text)
	}
	return id, nil
}

// NewWriteID returns the write ID that all attempts of the operation share. now is the time on the client's
// clock.
func (o Op) NewWriteID(seed uint64, now time.Time) kv.WriteID {
	draw := uint64(0)
	return kv.NewWriteID(now, func() uint64 {
		draw++
		return random.Mix(seed, random.SaltID, uint64(o.ID), draw)
	})
}

// opGenerator draws the random operations of a plan.
type opGenerator struct {
	rng       *rand.Rand
	plan      *Plan
	workloads map[Workload]bool
	clients   int
}

func (d opGenerator) withChance(p int) bool { return d.rng.IntN(100) < p }

// appliesWorkload decides at random, with the given probability, whether the workload affects an operation.
// If the plan lacks the workload, it returns false but still consumes a random number.
func (d opGenerator) appliesWorkload(workload Workload, percent int) bool {
	hit := d.withChance(percent)
	return hit && d.workloads[workload]
}

func (d opGenerator) drawOp(id int) Op {
	rng := d.rng
	o := Op{
		ID: id, At: time.Duration(rng.Int64N(int64(d.plan.Length))), Client: rng.IntN(d.clients), Node: rng.IntN(d.plan.Nodes),
		Key: rng.IntN(d.plan.Keys), N: min(3, d.plan.Nodes), R: 2, W: 2, Kind: Write, Context: NoContext,
		Sloppy: d.appliesWorkload(Sloppy, 50), Async: d.appliesWorkload(Async, 40), HedgeAll: d.withChance(10),
		HasWriteID: d.withChance(50), Large: d.appliesWorkload(LargeValues, 25),
		// The timeout is an odd number of nanoseconds, so that timers derived from it, such as half the
		// timeout, do not fire at the same instant as other timers.
		Timeout: time.Duration(rng.Int64N(int64(2*time.Second))+int64(50*time.Millisecond)) | 1,
	}
	if d.workloads[SingleWriters] {
		o.Key = o.Client % d.plan.Keys
	}
	if d.appliesWorkload(Quorums, 60) {
		o.N = 1 + rng.IntN(d.plan.Nodes)
		o.R, o.W = 1+rng.IntN(o.N), 1+rng.IntN(o.N)
	}
	switch {
	case d.withChance(40):
		o.Kind = Read
	case d.appliesWorkload(Deletes, 30):
		o.Kind = Delete
	}
	d.drawContext(&o)
	if o.Kind != Read {
		d.drawCondition(&o)
		o.Retry = d.appliesWorkload(Retries, 70)
		o.HasWriteID = o.HasWriteID || o.Retry || o.Kind == Delete // the checkers identify a tombstone by its write ID
	}
	return o
}

func (d opGenerator) drawContext(o *Op) {
	share := 50
	switch {
	case d.workloads[Contexts] && d.workloads[Blind]:
	case d.workloads[Contexts]:
		share = 95
	case d.workloads[Blind]:
		share = 10
	}
	if o.Kind == Delete || d.withChance(share) {
		o.Context = LastContext
		if d.withChance(15) {
			o.Context = OldContext
		}
	}
	if o.Kind == Read && !d.workloads[Floors] {
		o.Context = NoContext
	}
}

func (d opGenerator) drawCondition(o *Op) {
	c := []Condition{IfMatch, IfAbsent, Overwrite}[d.rng.IntN(3)]
	if d.appliesWorkload(Conditions, 40) && (o.Kind == Write || c == IfMatch) {
		o.Condition = c
	}
}
