package command

import (
	"context"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Env holds the dependencies that all Redis commands share, whether they run on the client's node or are
// forwarded to another.
type Env struct {
	Table    *Table
	Clock    *kv.Clock
	Log      *zap.Logger
	MaxValue int // size limit of a value, in bytes
	// Cursors stores the positions of SCAN and its relatives. It must not be used from a procedure.
	Cursors CursorStore
	// EnsureBucket creates a bucket unless it exists. It must not be called from a procedure (a command that
	// runs atomically at one replica).
	EnsureBucket func(ctx context.Context, name string) error
}

// CursorStore reads and writes the ordinary values in which the positions of scans are kept.
type CursorStore interface {
	Query(ctx context.Context, l coordinator.Query) (coordinator.QueryResult, error)
	Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error)
}

// Call is one command in progress. Its handler either writes a reply or returns an error. An error replaces
// anything that the handler has already written.
type Call struct {
	*proto.Reply
	Session

	Env *Env
	Ctx context.Context
	// Args holds the command name and its arguments. The bytes are valid only until the handler returns.
	Args [][]byte
	// InProcedure reports whether the command runs in a procedure, that is, atomically at one replica. It
	// then has exclusive access to its keys, and its writes are buffered and stored together.
	InProcedure bool

	nowMillis int64 // time of the command in Unix milliseconds; 0 until it is first needed
}

// Now returns the time in Unix milliseconds on the hybrid clock. It returns the same value throughout one
// command.
func (c *Call) Now() int64 {
	if c.nowMillis == 0 {
		c.nowMillis = c.Env.Clock.EndAfter(0)
	}
	return c.nowMillis
}

// SetNow fixes the time that [Call.Now] returns, for a command that takes effect together with others. Zero leaves it
// open.
func (c *Call) SetNow(now kv.HLC) { c.nowMillis = now.Time().UnixMilli() }

// Guard calls do and converts a panic into an error, so that a faulty command cannot crash the node.
func (c *Call) Guard(do func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			c.Env.Log.Error("Redis command panicked",
				zap.String("command", Lower(c.Args[0])), zap.Any("panic", p), zap.Stack("stack"))
			err = proto.Errorf("the node failed with an internal error: see its log")
		}
	}()
	return do()
}

// MaxProcedureMemory limits the memory of one command or transaction that runs atomically at a replica (a
// procedure). The memory limit for client connections does not apply there.
const MaxProcedureMemory = 64 << 20

// ErrProcedureMemory is the error for a command that exceeds [MaxProcedureMemory].
const ErrProcedureMemory = proto.Error("OOM a command or transaction that runs at the home of its key can read or return at most 64 MiB: " +
	"read the data in parts")
