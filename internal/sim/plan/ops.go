package plan

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/sim/random"
	"github.com/starling-kv/starling/kv"
)

// OpKind is what an operation does.
type OpKind string

// The kinds of operation.
const (
	Read   OpKind = "read"
	Write  OpKind = "write"
	Delete OpKind = "delete"
)

// The kinds of operation on what merges by itself.
const (
	AddToCounter OpKind = "count"  // adds to a counter what no other adds
	SetField     OpKind = "note"   // sets a field to a value of its own
	RemoveField  OpKind = "strike" // removes a field
	Query        OpKind = "look"   // reads the counter and the fields
	PutNumber    OpKind = "lay"    // puts a number beside the counter
)

// TakeNumber is a program: it is given the next number, which no other gets.
const TakeNumber OpKind = "take"

// CopyField is a program: it reads a field, and writes another by what it has read.
const CopyField OpKind = "copy"

// ChangeList is a program: it pushes or pops at an end of a list, and is given the number of that change. The number says what
// the change is, so that each program can tell whether the list is what all changes before it have made.
const ChangeList OpKind = "shift"

// Increment adds one to a number, and is answered what that comes to.
const Increment OpKind = "increment"

func (k OpKind) IsTyped() bool {
	return k == AddToCounter || k == SetField || k == RemoveField || k == Query || k == PutNumber || k == CopyField || k.TakesNumber()
}

// TakesNumber reports whether a number is given to who asks so.
func (k OpKind) TakesNumber() bool { return k == TakeNumber || k == Increment || k == ChangeList }

// HashFields is how many fields a typed key has.
const HashFields = 2

// counterSlots is how many increments a counter can tell apart: each adds to two bits of its
// own, so that one that counts twice shows.
const counterSlots = 29

// BaseNumber is the number that is put beside counters.
const BaseNumber = 1 << (2 * counterSlots)

// Context says which token an operation sends.
type Context string

// The contexts.
const (
	NoContext   Context = "blind"
	LastContext Context = "context" // of the client's last answer for the key
	OldContext  Context = "old context"
)

// Condition says under which condition a write is made.
type Condition string

// The conditions.
const (
	Always    Condition = ""
	IfMatch   Condition = "if-match" // what the client read last
	IfAbsent  Condition = "if-none-match-any"
	Overwrite Condition = "overwrite"
)

// Op is one operation of one client. Its ID is its place in the whole plan and
// names the value that it writes.
type Op struct {
	ID             int
	At             time.Duration // not before this, nor before the client's last one ended
	Client         int
	Node           int // that is asked
	Key            int
	Kind           OpKind
	N, R, W        int
	ZoneQuorum     coordinator.Count // by zones, in place of R and W, which say what it comes to at least
	Sloppy         bool
	Async          bool
	HedgeAll       bool
	Context        Context
	Condition      Condition
	HasWriteID     bool
	Retry          bool // on another node, under the same write id, while not acknowledged
	Large          bool
	TTL            time.Duration // of the value; 0: it stays
	Timeout        time.Duration
	Slot           int  // of kinds that are typed: the bits of a counter, or the field
	AtReplaced     bool // asked of the process on the directory of Node that was replaced
	BucketDefaults bool // no n, r or w is chosen: they are those of the bucket
}

// String is the line of a failure's report.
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
		{o.AtReplaced, "former"},
		{o.BucketDefaults, "plain"},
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

// Value is what the operation writes: its ID, and bytes to fill a large one.
func (o Op) Value() []byte {
	v := "value-" + strconv.Itoa(o.ID)
	if o.Large {
		v += strings.Repeat(".", kv.InlineLimit)
	}
	return []byte(v)
}

// IDOfValue returns the operation that wrote a value.
func IDOfValue(b []byte) (int, error) {
	text, _, _ := strings.Cut(string(b), ".")
	id, err := strconv.Atoi(strings.TrimPrefix(text, "value-"))
	if err != nil {
		return 0, fmt.Errorf("no operation wrote the value %q", text)
	}
	return id, nil
}

// NewWriteID makes the id under which all attempts of the operation go, issued by the
// client's clock.
func (o Op) NewWriteID(seed uint64, now time.Time) kv.WriteID {
	draw := uint64(0)
	return kv.NewWriteID(now, func() uint64 {
		draw++
		return random.Mix(seed, random.SaltID, uint64(o.ID), draw)
	})
}

// opGenerator draws operations one after the other.
type opGenerator struct {
	rng       *rand.Rand
	plan      *Plan
	workloads map[Workload]bool
	clients   int
}

func (d opGenerator) withChance(p int) bool { return d.rng.IntN(100) < p }

// appliesWorkload is what a workload makes of one operation in so many percent.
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
		// Odd, so that no fraction of it meets another timer.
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
		o.HasWriteID = o.HasWriteID || o.Retry || o.Kind == Delete // by its id a tombstone is known again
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
