package peer

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

func TestRunAndLease(t *testing.T) {
	withPair(t, func(p *pair) {
		key := kv.Key{Bucket: "b", Name: "a"}
		req := message.RunRequest{Program: message.Program{Key: key, Body: []byte("x"), Options: message.Options{N: 3}}}
		var answer []byte
		done := make(chan error, 1)
		p.client.Run(p.ctx, 2, req, func(got []byte, err error) {
			answer = got
			done <- err
		})
		err := <-done
		if string(answer) != "x" || err != nil {
			t.Errorf("%q, %v", answer, err)
		}
		for _, node := range []kv.NodeID{1, 2} {
			if err := p.client.Lease(p.ctx, node, message.LeaseRequest{Key: key, ID: 1}); err != nil {
				t.Error(err)
			}
		}
		p.remote.err = message.ErrLeased
		if err := p.client.Lease(p.ctx, 2, message.LeaseRequest{Key: key, ID: 1}); !errors.Is(err, message.ErrLeased) {
			t.Errorf("a key that another node has the lease of: %v", err)
		}
	})
}

func TestScriptsAreExchanged(t *testing.T) {
	withPair(t, func(p *pair) {
		p.server.Scripts = lua.NewCache()
		ask := func(verb ScriptVerb, text string) string {
			source, err := p.client.Script(p.ctx, 2, ScriptRequest{verb, text})
			if err != nil {
				t.Error(err)
			}
			return source
		}
		const source = "return 1"
		ask(ScriptLoad, source)
		if got := ask(ScriptFind, lua.SHA(source)); got != source {
			t.Errorf("found %q", got)
		}
		ask(ScriptFlush, "")
		if got := ask(ScriptFind, lua.SHA(source)); got != "" {
			t.Errorf("found %q after a flush", got)
		}
		if _, err := p.client.Script(p.ctx, 2, ScriptRequest{ScriptLoad, "return ("}); err == nil {
			t.Error("a script without an end was kept")
		}
	})
}
