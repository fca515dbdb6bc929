package transport_test

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/node/transport"
)

func TestReleaseDecidesAdmission(t *testing.T) {
	for stated, want := range map[release.Number]release.Number{
		release.Current: release.Current, release.Previous: release.Previous, 7: 7, 0: release.V04,
	} {
		for _, inbound := range []bool{false, true} {
			c := newCluster(t)
			c.opts.HandshakeTimeout = time.Minute
			var noted atomic.Uint32
			self := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
				o.NoteRelease = func(h transport.Hello) { noted.Store(uint32(h.Release)) }
			})
			other := c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
				hello := o.Local()
				hello.Release = stated
				o.Local = func() transport.Hello { return hello }
			})
			var err error
			if inbound {
				_, err = other.Call(timeoutContext(t, time.Minute), 1, 1, nil)
			} else {
				_, err = self.Call(timeoutContext(t, time.Minute), 2, 1, nil)
			}
			if got := release.Number(noted.Load()); got != want || (err == nil) != (want >= release.Previous) {
				t.Errorf("%v, inbound %t: noted release %q, and the call returned %v", want, inbound, got, err)
			}
			refused, ok := errors.AsType[*transport.HandshakeError](err)
			if err != nil && (!ok || !strings.Contains(refused.Text, "run 0.8 on every node before 0.9")) {
				t.Errorf("%v, inbound %t: the refusal is %v", want, inbound, err)
			}
		}
	}
}
