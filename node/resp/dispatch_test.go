package resp

import (
	"errors"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

// newTestCall returns a call of the given client with an empty reply.
func newTestCall(client *client, args ...[]byte) *call {
	c := new(call)
	c.init(client, args)
	c.Reply = new(Reply)
	return c
}

// A handler that panics fails its own command and does not crash the node.
func TestHandlerPanicFailsOnlyTheCommand(t *testing.T) {
	for name, run := range map[string]func(*Call) error{
		"in the handler":     func(*Call) error { panic("no") },
		"in a parallel part": func(c *Call) error { return c.Parallel(2, func(*Call, int) error { panic(errors.New("no")) }) },
	} {
		s := newPanicServer(t, NewTable([]Family{{Commands: []Spec{{Name: "bad", Arity: 1, Run: run}}}}))
		c := newTestCall(&client{server: s, authenticated: true}, []byte("BAD"))
		if c.runAndReply(); !strings.HasPrefix(string(c.Buf), "-ERR the node failed") {
			t.Errorf("panic %s: reply = %q, want an internal error", name, c.Buf)
		}
	}
}

func newPanicServer(t *testing.T, commands *Table) *Server {
	t.Helper()
	s := &Server{table: commands, env: Env{Table: commands, Log: zap.NewNop()}}
	t.Cleanup(s.coroutines.Close)
	return s
}

// A handler that panics in a procedure fails its own command and does not crash the home.
func TestHandlerPanicInProcedure(t *testing.T) {
	for name, run := range map[string]func(*Call) error{
		"in the handler":     func(*Call) error { panic("no") },
		"in a parallel part": func(c *Call) error { return c.Parallel(2, func(*Call, int) error { panic(errors.New("no")) }) },
	} {
		commands := NewTable([]Family{{Commands: []Spec{{Name: "bad", Arity: 1, Run: run}}}})
		r := NewExecutor(commands, lua.NewCache(), new(Lines), kv.NewClock(time.Now), zap.NewNop())
		answer, failed, err := (&execution{Runner: r}).runCommand(t.Context(), Procedure{Args: [][]byte{[]byte("BAD")}})
		if !failed || err != nil || !strings.HasPrefix(string(answer), "-ERR the node failed") {
			t.Errorf("panic %s: got %q, failed=%v, error %v; want an internal error as the reply", name, answer, failed, err)
		}
	}
}
