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

// One command must not end the node, wherever it panics.
func TestPanic(t *testing.T) {
	r := NewRunner(lua.NewCache(), new(Lines), kv.NewClock(time.Now), zap.NewNop())
	for name, run := range map[string]func(*call) error{
		"here":  func(*call) error { panic("no") },
		"aside": func(c *call) error { return c.each(2, func(*call, int) error { panic(errors.New("no")) }) },
	} {
		r.server.table.byName["bad"] = &command{name: "bad", arity: 1, run: run}
		c := &call{reply: new(reply), args: [][]byte{[]byte("BAD")}, server: r.server, client: &client{server: r.server, known: true}}
		if c.answer(); !strings.HasPrefix(string(c.b), "-ERR the node failed") {
			t.Errorf("%s: %q", name, c.b)
		}
		answer, failed, err := (&execution{Runner: r}).do(t.Context(), program{args: c.args})
		if !failed || err != nil || !strings.HasPrefix(string(answer), "-ERR the node failed") {
			t.Errorf("%s, at an owner: %q, %v, %v", name, answer, failed, err)
		}
	}
}
