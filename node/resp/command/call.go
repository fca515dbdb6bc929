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

// Now returns the time, which stands still within a command.
func (c *Call) Now() int64 {
	if c.nowMillis == 0 {
		c.nowMillis = c.Env.Clock.EndAfter(0)
	}
	return c.nowMillis
}

// Guard does a part of the command. If that panics, the command fails, and the node goes
// on.
func (c *Call) Guard(do func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			c.Env.Log.Error("a command of a Redis client panicked",
				zap.String("command", Lower(c.Args[0])), zap.Any("panic", p), zap.Stack("stack"))
			err = proto.Errorf("the node failed at this command: its log says where")
		}
	}()
	return do()
}

// ForwardToHome has an owner of a key do the command, while no other program runs on the key.
func (c *Call) ForwardToHome(key kv.Key) error {
	answer, err := c.RunAtHome(key, c.Args...)
	c.Buf = append(c.Buf, answer...)
	return err
}

// MaxProcedureMemory bounds what one command of a program holds: it has no connection.
const MaxProcedureMemory = 64 << 20

const ErrProcedureMemory = proto.Error("OOM a command or transaction that runs at the home of its key can read or return at most 64 MiB: " +
	"read the data in parts")
