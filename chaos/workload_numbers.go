package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

// incrementTimeout limits how long an increment is retried. It is well below the time for which nodes
// remember a write ID.
const incrementTimeout = 30 * time.Second

// incrementCounter adds a random amount to a counter. While the outcome is unknown, it retries on other nodes
// with the same write ID, so that the checker can require an exact total.
func (w *workload) incrementCounter(ctx context.Context, h *host) {
	c, by, options := &w.counters[rand.IntN(len(w.counters))], 1+rand.Int64N(9), strictWrite
	options.WriteID = kv.NewWriteID(time.Now(), rand.Uint64)
	outcome := history.Refused
	for end := time.Now().Add(incrementTimeout); ; h = w.randomHost() {
		_, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) error {
			_, err := h.client.Counter(w.keyOf(c.Name)).Add(ctx, by, options)
			return err
		})
		if now := outcomeOf(err); now != history.Refused {
			outcome = now
		}
		if outcome != history.Unknown || time.Now().After(end) || deadline.Sleep(ctx, time.Second/2) != nil {
			break
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	switch c.Increments++; outcome {
	case history.Acknowledged:
		c.Acknowledged += by
	case history.Unknown:
		c.Unknown += by
	case history.Refused:
	}
}

// allocateNumber increments a counter in the linearizable bucket, and records the number that it gets.
func (w *workload) allocateNumber(ctx context.Context, h *host) {
	var number client.Number
	key := kv.Key{Bucket: w.homeBucket, Name: "numbers"}
	span, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) (err error) {
		number, err = h.client.Counter(key).Add(ctx, 1, strictWrite) //nolint:promlinter // this counter is not a Prometheus metric
		return err
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	w.allocations = append(w.allocations, history.Allocation{Span: span, Outcome: outcomeOf(err), Number: number.Whole})
}

// runContest lets three clients compete for one resource concurrently. The resource is a lock in either
// bucket, or a job in a set in the linearizable bucket.
func (w *workload) runContest(ctx context.Context, h *host) {
	w.mu.Lock()
	key := w.keyOf(w.nextName("c"))
	w.mu.Unlock()
	c, way := history.Contest{}, rand.IntN(3)
	if c.Home = way > 0 && w.homeBucket != ""; c.Home {
		key.Bucket = w.homeBucket
	}
	c.Name = fmt.Sprintf("the lock %v at %v", key, w.t.now().Round(time.Millisecond))
	take := func(ctx context.Context, h *host) (bool, error) {
		options := strictWrite
		options.Exclusive, options.Blind = true, true
		_, err := h.client.Put(ctx, key, client.Value{Data: []byte(h.name)}, options)
		return err == nil, err
	}
	if c.Home && way == 2 {
		c.Name = strings.Replace(c.Name, "lock", "job", 1)
		jobs, job := kv.Key{Bucket: w.homeBucket, Name: "jobs"}, []string{key.Name}
		if _, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) error {
			_, err := h.client.Set(jobs).Add(ctx, job, strictWrite)
			return err
		}); err != nil {
			return
		}
		take = func(ctx context.Context, h *host) (bool, error) {
			removed, err := h.client.Set(jobs).Remove(ctx, job, strictWrite)
			return removed > 0, err
		}
	}
	var clients sync.WaitGroup
	for range 3 {
		clients.Go(func() { w.enterContest(ctx, &c, take) })
	}
	clients.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.contests = append(w.contests, c)
}

func (w *workload) enterContest(ctx context.Context, c *history.Contest, take func(context.Context, *host) (bool, error)) {
	h, won := w.randomHost(), false
	_, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) (err error) {
		won, err = take(ctx, h)
		return err
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case won:
		c.Won++
	case outcomeOf(err) == history.Unknown:
		c.Unknown++
	case err == nil || client.CodeOf(err) == kv.CodePrecondition:
		c.Lost++
	}
}
