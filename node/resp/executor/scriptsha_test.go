package executor

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/resp/proto"
)

// A node on Starling 0.3 rejects requests that have SHAs in place of script sources. The sender must repeat
// the request with the sources, and not try a SHA again for a while.
func TestScriptSenderFallsBackToSources(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := lua.Compile("return 1" + strings.Repeat(" ", MinShortenedSource))
		if err != nil {
			t.Fatal(err)
		}
		body := Procedure{Args: (&EvalRequest{Script: s}).ArgsWithSource()}.Encode()
		var sender ScriptSender
		for i, want := range []int{2, 1, 2} {
			calls := 0
			reply, err := sender.Send(body, []*lua.Script{s}, func(sent []byte) ([]byte, error) {
				if calls++; !bytes.Equal(sent, body) {
					return proto.EncodeError(proto.Errorf("unknown command")), nil
				}
				return []byte(":1\r\n"), nil
			})
			if err != nil || string(reply) != ":1\r\n" || calls != want {
				t.Errorf("request %d: %q, %v after %d calls, want %d", i, reply, err, calls, want)
			}
			time.Sleep(sendSourcesPeriod * 3 / 4)
		}
	})
}
