package resp

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/node/resp/lua"
)

// A home of release 0.3 does not know programBySHA. It gets the sources, and is not offered a SHA again for a while.
func TestScriptsAtAHomeOfThePreviousRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := lua.Compile("return 1" + strings.Repeat(" ", minShortenedSource))
		if err != nil {
			t.Fatal(err)
		}
		body := program{args: (&evaluation{script: s}).words()}.encode()
		var sender scriptSender
		for i, want := range []int{2, 1, 2} {
			calls := 0
			answer, err := sender.send(body, []*lua.Script{s}, func(sent []byte) ([]byte, error) {
				if calls++; !bytes.Equal(sent, body) {
					return said(failf("unknown command")), nil
				}
				return []byte(":1\r\n"), nil
			})
			if err != nil || string(answer) != ":1\r\n" || calls != want {
				t.Errorf("request %d: %q, %v after %d calls, want %d", i, answer, err, calls, want)
			}
			time.Sleep(sourcesFor * 3 / 4)
		}
	})
}
