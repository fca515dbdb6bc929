package transport_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/node/transport"
)

const methodProbe transport.Method = 47

// releasePair is a node of this release, with the ID 1, and a peer with the ID 2.
type releasePair struct {
	*cluster

	self, other *transport.TCP
	noted       atomic.Uint32
}

func startReleasePair(t *testing.T) *releasePair {
	t.Helper()
	p := &releasePair{cluster: newCluster(t)}
	p.opts.HandshakeTimeout = time.Minute
	p.self = p.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.NoteRelease = func(h transport.Hello) { p.noted.Store(uint32(h.Release)) }
		o.ProbeRelease = func(call func(transport.Method) ([]byte, error)) (release.Number, error) {
			reply, err := call(methodProbe)
			return release.Number(len(reply)), err
		}
	})
	return p
}

// startOther starts the peer, which states one release and reveals another to a probe. It refuses the probe if that is 0.
func (p *releasePair) startOther(stated, probed release.Number) {
	p.other = p.start(2, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		if req.Method == methodProbe && probed == 0 {
			req.Refuse("the node is starting")
			return
		}
		req.Reply(make([]byte, probed))
	}), "127.0.0.1:0", func(o *transport.Options) {
		hello := o.Local()
		hello.Release = stated
		o.Local = func() transport.Hello { return hello }
	})
}

func TestReleaseDecidesAdmission(t *testing.T) {
	for name, c := range map[string]struct{ stated, probed release.Number }{
		"stated": {stated: release.Current}, "0.4": {probed: release.V04}, "0.3": {probed: release.V03}, "a failed probe": {},
	} {
		for _, inbound := range []bool{false, true} {
			p, want := startReleasePair(t), max(c.stated, c.probed)
			p.startOther(c.stated, c.probed)
			var err error
			if inbound {
				_, err = p.other.Call(timeoutContext(t, time.Minute), 1, 1, nil)
			} else {
				_, err = p.self.Call(timeoutContext(t, time.Minute), 2, 1, nil)
			}
			if noted := release.Number(p.noted.Load()); noted != want || (err == nil) != (want >= release.Previous) {
				t.Errorf("%s, inbound %t: noted release %q, and the call returned %v", name, inbound, noted, err)
			}
			refused, ok := errors.AsType[*transport.HandshakeError](err)
			if ok != (want == release.V03) || (ok && !strings.Contains(refused.Text, "run 0.4 on every node before 0.5")) {
				t.Errorf("%s, inbound %t: the refusal is %v", name, inbound, err)
			}
		}
	}
}
