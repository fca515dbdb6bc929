package executor

import (
	"errors"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// A handler that panics in a forwarded command fails only that command, and does not crash the node that runs
// it.
func TestHandlerPanicInProcedure(t *testing.T) {
	for name, run := range map[string]func(*command.Call) error{
		"in the handler": func(*command.Call) error { panic("no") },
		"in a parallel part": func(c *command.Call) error {
			return c.Parallel(2, func(*command.Call, int) error { panic(errors.New("no")) })
		},
	} {
		commands := command.NewTable([]command.Family{{Commands: []command.Spec{{Name: "bad", Arity: 1, Run: run}}}})
		r := New(commands, lua.NewCache(), new(WaitQueues), kv.NewClock(time.Now), 1<<20, zap.NewNop())
		reply, failed, err := (&execution{Runner: r}).runCommand(t.Context(), Procedure{Args: [][]byte{[]byte("BAD")}})
		if !failed || err != nil || !strings.HasPrefix(string(reply), "-ERR the node failed") {
			t.Errorf("panic %s: got %q, failed=%v, error %v; want an internal error as the reply", name, reply, failed, err)
		}
	}
}

// A failure of the cluster must end the whole procedure, which then runs elsewhere. As the reply of one command, it would
// let the rest of a transaction commit.
func TestChangeOfHomeIsNotTheCommandsFault(t *testing.T) {
	for err, want := range map[error]bool{
		message.MarkNotRun(errors.New("deposed")):     true,
		message.NotStarted(&message.StaleHomeError{}): true,
		&message.StaleViewError{}:                     true,
		message.BadRequest("invalid key"):             false,
		proto.ErrWrongType:                            false,
	} {
		if got := isClusterError(err); got != want {
			t.Errorf("isClusterError(%T) = %v, want %v", err, got, want)
		}
	}
}
