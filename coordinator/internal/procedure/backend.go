package procedure

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Runner runs procedures, such as Redis scripts, at the home of their key. It is safe for concurrent use.
type Runner interface {
	// Run executes procedures (scripts or commands) on the key one after the other, and stores all their
	// changes atomically. It may stop after any procedure but must execute the first, and it returns one
	// reply for each that it has executed. If its error matches [message.ErrChanged], it may be called again
	// for the same procedures, so it must have no effects except through t.
	Run(ctx context.Context, t *Txn, bodies [][]byte) (replies [][]byte, err error)
}

// Backend gives a [Txn] exclusive access to its key. The methods without a comment do the work of the Txn's methods of
// the same names.
type Backend interface {
	backendReads
	backendWrites
	backendMemory

	At(key kv.Key) (*Txn, error)
	IsRetry(i int) bool
	// RenewDeadline returns the context for one call that a procedure makes on its transaction.
	RenewDeadline(ctx context.Context) (context.Context, context.CancelFunc)
}

type backendReads interface {
	// ReadState returns the key's state, without Kinds, TTL and MarksTTL, and the sizes of its collections.
	ReadState(ctx context.Context, policy bucket.Policy) (KeyState, []read.KindCount, error)
	// ReadLocalItems returns the records of items from this node's store. ok is false if they need a full read.
	ReadLocalItems(items []message.Item) (records []kv.Record, ok bool)
	// MarkLarge records that the procedure may take long.
	MarkLarge()
	List(ctx context.Context, l list.List) (list.Result, error)
	ReadJournal(id uint32) (names []string, ok bool)
}

type backendMemory interface {
	ReserveMemory(n int) error
	UsesMuchMemory() bool
}

type backendWrites interface {
	// StopSweep leaves the items that a cut has hidden to garbage collection, so that the key's digest stays the same.
	StopSweep()
	Mutate(ctx context.Context, ops []message.Op, readSet message.ReadSet) error
	MutateAll(ctx context.Context, changes []write.Change) error
}

// Reader is the part of [read.Reader] that a transaction uses.
type Reader interface {
	GetLocally(ctx context.Context, g read.Get) (read.GetResult, error)
	Query(ctx context.Context, q read.Query) (read.QueryResult, error)
	ByScore(ctx context.Context, q read.ScoreQuery) (found []read.ScoredMember, more bool, err error)
	CountScores(ctx context.Context, q read.ScoreQuery) (uint64, error)
	Count(ctx context.Context, o message.Options, key kv.Key, kind kv.ItemKind) (uint64, error)
	ListKinds(ctx context.Context, q read.Query, counts []read.KindCount) ([]kv.ItemKind, error)
}

// ErrCannotList refuses [Txn.List] in a bucket whose keys could change during the listing.
var ErrCannotList = message.BadRequest("a script can list keys only in a bucket that is one group and has homes")

// MarkNotApplied returns the client's error for a procedure that has failed with err before it began to write.
func MarkNotApplied(err error) error {
	if _, isKV := errors.AsType[*kv.Error](err); isKV {
		return message.WithOutcome(err, kv.NotApplied)
	}
	e := &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: "the script or command failed, nothing was written: " + err.Error()}
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		e.Code, e.Message = kv.CodeTimeout, "the script or command timed out, nothing was written"
	}
	return e
}
