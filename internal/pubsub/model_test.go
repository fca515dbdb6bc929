package pubsub

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// model is a publishing node and a subscribing node, between which messages are delayed, reordered and lost.
type model struct {
	t             *testing.T
	routes        Routes
	subscriptions Subscriptions
}

const publisher, subscriber kv.NodeID = 1, 2

// pause lets between a few milliseconds and a few seconds of virtual time pass.
func pause(rng *rand.Rand) {
	time.Sleep(time.Duration(rng.Int64N(int64(8 * time.Millisecond << rng.IntN(10)))))
}

func (m *model) renewPromise(rng *rand.Rand) {
	accept := m.routes.BeginRenewal(subscriber)
	if pause(rng); accept == nil {
		return
	}
	wanted := m.subscriptions.Promise(publisher)
	if pause(rng); rng.IntN(5) > 0 {
		accept(ReadFilter(wire.NewReader(wanted.Append(nil))))
	}
}

func (m *model) subscribeBriefly(rng *rand.Rand) {
	name, isPattern := []byte{byte(rng.IntN(4))}, rng.IntN(10) == 0
	m.subscriptions.Add(m.t.Context(), [][]byte{name}, isPattern, func(context.Context, kv.NodeID) error {
		if pause(rng); rng.IntN(5) == 0 {
			return errors.New("lost")
		}
		m.routes.Revoke(subscriber)
		pause(rng)
		return nil
	})
	var channel Filter
	channel.Add(name)
	for range 3 {
		if m.routes.CanSkip(subscriber, &channel) {
			m.t.Errorf("channel %v is skipped, although its subscription was acknowledged", name)
		}
		pause(rng)
	}
	m.subscriptions.Remove(string(name), isPattern)
}

func TestNoSubscriberIsSkipped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &model{t: t}
		var clients sync.WaitGroup
		for i, step := range []func(*rand.Rand){m.renewPromise, m.renewPromise, m.renewPromise, m.subscribeBriefly, m.subscribeBriefly} {
			clients.Go(func() {
				for rng, end := rand.New(rand.NewPCG(1, uint64(i))), time.Now().Add(time.Hour); time.Now().Before(end) && !t.Failed(); {
					step(rng)
				}
			})
		}
		clients.Wait()
		if m.subscriptions.Promise(publisher) != (Filter{}) {
			t.Error("a node without subscribers still wants messages")
		}
	})
}
