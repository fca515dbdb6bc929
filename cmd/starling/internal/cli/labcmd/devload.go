package labcmd

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/sampledata"
)

// The sample data and traffic of starling dev --load. The bucket's name keeps them apart from the user's own keys.
const (
	loadBucket  = "sample"
	loadOrders  = 200
	loadRate    = 20 // requests per second, for the whole cluster
	loadTimeout = 2 * time.Second
)

// startLoad starts one worker for each node, so that both sides of a partition get traffic. The workers begin when ready is
// closed. The caller must call stop, even after an error.
func startLoad(ctx context.Context, nodes []devcluster.Node, ready <-chan struct{}) (stop func(), err error) {
	ctx, cancel := context.WithCancel(ctx)
	var workers sync.WaitGroup
	stop = func() { cancel(); workers.Wait() }
	for i, n := range nodes {
		c, err := client.New([]string{n.Listen}, client.Config{Discovery: client.DiscoveryOff, Attempts: 1})
		if err != nil {
			return stop, err
		}
		workers.Go(func() {
			defer c.Close()
			select {
			case <-ready:
				sendLoad(ctx, c, i, len(nodes))
			case <-ctx.Done():
			}
		})
	}
	return stop, nil
}

// sendLoad stores one worker's share of the orders, and then sends its share of the traffic until ctx is done.
func sendLoad(ctx context.Context, c *client.Client, worker, workers int) {
	pause := time.Duration(workers) * time.Second / loadRate
	for order := worker; order < loadOrders; order += workers {
		for storeOrder(ctx, c, order) != nil {
			if deadline.Sleep(ctx, pause) != nil {
				return
			}
		}
	}
	for deadline.Sleep(ctx, pause) == nil {
		_ = sendSampleRequest(ctx, c) // failures are expected during faults, and the console shows them
	}
}

func sendSampleRequest(ctx context.Context, c *client.Client) (err error) {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	switch order, percent := rand.IntN(loadOrders), rand.IntN(100); {
	case percent < 70:
		_, err = c.Get(ctx, makeOrderKey(order), client.Read{})
	case percent < 90:
		err = storeOrder(ctx, c, order)
	default:
		_, err = c.Counter(client.Key{Bucket: loadBucket, Name: "visits"}).Add(ctx, 1, client.Write{}) //nolint:promlinter // not a metric
	}
	return err
}

func storeOrder(ctx context.Context, c *client.Client, order int) error {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	value := client.Value{Data: sampledata.AppendOrder(nil, rand.Int64()), ContentType: "application/json"}
	_, err := c.Put(ctx, makeOrderKey(order), value, client.Write{})
	return err
}

func makeOrderKey(order int) client.Key {
	return client.Key{Bucket: loadBucket, Name: fmt.Sprintf("order-%d", order+1)}
}
