package lease

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/procedure"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Executor runs procedures under leases. It is safe for concurrent use.
type Executor struct {
	pool         *fanout.Pool
	leases       *Manager
	reader       procedure.Reader
	writer       Writer
	shortenReply ReplyShortener
}

// Writer is the part of [write.Writer] that stores the changes of a procedure.
type Writer interface {
	Coordinate(ctx context.Context, pl quorum.Plan, req message.ForwardRequest) (message.PutResult, error)
}

// ReplyShortener returns the bytes to store for retries of the request id: the reply itself, or a reference to a copy
// at the node origin. After an error, the request's changes must not be stored.
type ReplyShortener func(ctx context.Context, origin kv.NodeID, id kv.WriteID, reply []byte) ([]byte, error)

// NewExecutor returns an executor. holder identifies this process: see [NewManager].
func NewExecutor(pool *fanout.Pool, holder uint64, reader procedure.Reader, writer Writer, shorten ReplyShortener) *Executor {
	return &Executor{pool: pool, leases: NewManager(pool, holder), reader: reader, writer: writer, shortenReply: shorten}
}

// maxRuns bounds how often a procedure (a script or command) is run again because of concurrent writes to its
// key.
const maxRuns = 50

// Run acquires the lease of a procedure's key, and runs the procedure until no plain write interferes with it.
func (ex *Executor) Run(ctx context.Context, req message.RunRequest, runner procedure.Runner) (reply []byte, err error) {
	p := req.Procedure
	err = ex.leases.WithLease(ctx, p.Key, func(ctx context.Context, l *Lease) error {
		state := requestState{lease: l, id: p.ID, writeID: p.ID, origin: req.Origin, inDoubt: req.Retry != nil && req.Retry.MayHaveRun}
		for range maxRuns {
			t := &leaseTxn{requestState: state, ex: ex}
			t.txn = procedure.NewTxn(p.Key, p.Options, t, ex.reader, ex.pool)
			switch reply, err = t.runOnce(ctx, runner, p.Body); {
			case errors.Is(err, message.ErrChanged):
				state = t.requestState
			case err != nil && !t.writes:
				return procedure.MarkNotApplied(err)
			default:
				return err
			}
		}
		return &kv.Error{
			Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "concurrent writes kept changing the key, nothing was written: do not mix scripts and plain writes on a busy key",
		}
	})
	return reply, err
}
