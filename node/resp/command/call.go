package command

import (
	"context"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/proto"
)

// Env holds the dependencies that all commands of a server or an executor share.
type Env struct {
	Table    *Table
	Clock    *kv.Clock
	Log      *zap.Logger
	MaxValue int // size limit of a value, in bytes
	// ListOptions are the quorum options for listing the keys of a bucket.
	ListOptions coordinator.Options
	// EnsureBucket creates a bucket unless it exists. It must not be called from a procedure.
	EnsureBucket func(ctx context.Context, name string) error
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
	// InProcedure reports whether the command runs in a procedure. It then has exclusive access to its keys, and its
	// writes are buffered and stored atomically.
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

// ForwardToHome runs the current command as a procedure at the key's home, and appends the home's reply.
func (c *Call) ForwardToHome(key kv.Key) error {
	reply, err := c.RunAtHome(key, c.Args...)
	c.Buf = append(c.Buf, reply...)
	return err
}

// MaxProcedureMemory limits the memory that one command or transaction can reserve in a procedure, where the
// limit of a connection does not apply.
const MaxProcedureMemory = 64 << 20

// ErrProcedureMemory is the error for a command that exceeds [MaxProcedureMemory].
const ErrProcedureMemory = proto.Error("OOM a command or transaction that runs at the home of its key can read or return at most 64 MiB: " +
	"read the data in parts")
