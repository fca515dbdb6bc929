package sim

import (
	"context"
	"io"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// subscribeAt subscribes a new client, which discards its messages until the node stops.
func (d director) subscribeAt(m *machine, command, name string) {
	d.t.Helper()
	d.runStep(command, func(context.Context) error {
		conn, err := m.process.redis.listener.dial()
		if err != nil {
			return err
		}
		_, err = linear.NewConn(conn).Call(command, name)
		d.w.requests.Go(func() { _, _ = io.Copy(io.Discard, conn) })
		return err
	})
}

// expectReceivers publishes a message, and returns the number of calls that the node has made meanwhile.
func (d director) expectReceivers(m *machine, channel string, want int) (calls int) {
	d.t.Helper()
	d.w.net.OnSend = func(from kv.NodeID) {
		if from == m.id {
			calls++
		}
	}
	var reply []string
	d.runStep("publish", func(context.Context) (err error) {
		reply, err = m.process.redis.call(0, []string{"PUBLISH", channel, "text"})
		return err
	})
	if d.w.net.OnSend = nil; !slices.Equal(reply, []string{strconv.Itoa(want)}) {
		d.t.Errorf("PUBLISH %s returned %q, want %d", channel, reply, want)
	}
	return calls
}

func TestPublishReachesExactlyTheSubscribers(t *testing.T) {
	const nodes = 9
	for _, roundTrip := range []time.Duration{0, 400 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(plan.Plan{Seed: 1, Nodes: nodes, Keys: 1, RoundTrip: roundTrip})
			w.databases = []string{"redis"}
			defer w.stop()
			w.start()
			d, from, to := director{t: t, w: w}, w.machines[0], w.machines[1]
			d.subscribeAt(to, "SUBSCRIBE", "news")
			d.expectReceivers(from, "news", 1)
			if calls := d.expectReceivers(from, "other", 0) + d.expectReceivers(from, "other", 0); calls >= nodes-1 {
				t.Errorf("two messages without a subscriber took %d calls", calls)
			}
			d.subscribeAt(to, "SUBSCRIBE", "other")
			d.expectReceivers(from, "other", 1)

			heal := w.net.Cut(linksBetween(to, from)...)
			d.subscribeAt(to, "SUBSCRIBE", "unannounced")
			heal()
			d.expectReceivers(from, "unannounced", 1)

			to.crash(loseNothing, true)
			w.restartMachine(to)
			d.subscribeAt(to, "SUBSCRIBE", "restarted")
			d.expectReceivers(from, "restarted", 1)

			w.addNodes(1)
			d.runUntil("the new node has started", w.machines[nodes].isInSync)
			if err := w.proposeLayout(from, nodes+1); err != nil {
				t.Fatal(err)
			}
			d.expectReceivers(from, "joined", 0)
			d.subscribeAt(w.machines[nodes], "PSUBSCRIBE", "j*")
			d.expectReceivers(from, "joined", 1)
		})
	}
}

// A handshake ends the promise of a node, because its new process does not know what the earlier one promised.
func TestHandshakeEndsAPromise(t *testing.T) {
	playReleaseScene(t, func(t *testing.T, r *linearRun) {
		t.Helper()
		r.putBucket(ungroupedDB, true)
		d, from := director{t: t, w: r.world}, r.machines[0]
		d.expectReceivers(from, "news", 0)
		from.process.NoteRelease(transport.Hello{Node: r.machines[1].id, Release: release.Current})
		if d.expectReceivers(from, "news", 0) == 0 {
			t.Error("the message was not sent to the new process")
		}
	})
}
