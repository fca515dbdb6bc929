package node

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	client "github.com/redis/go-redis/v9"
)

// Clients at all nodes add to one number by WATCH. None takes what another has written for its own.
func TestWatchCounts(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	var clients sync.WaitGroup
	for i := range 6 {
		clients.Go(func() {
			c := client.NewClient(&client.Options{Addr: nodes[i%3].RedisAddress()})
			defer c.Close()
			for done := 0; done < 20; {
				err := c.Watch(t.Context(), func(tx *client.Tx) error { return addWatched(t.Context(), tx) }, "n")
				if err == nil {
					done++
				} else if !errors.Is(err, client.TxFailedErr) {
					t.Error(err)
					return
				}
			}
		})
	}
	clients.Wait()
	if got := redis(t, nodes[1], "GET n"); got != "120" {
		t.Errorf("120 transactions have counted to %s", got)
	}
}

func addWatched(ctx context.Context, tx *client.Tx) error {
	n, err := tx.Get(ctx, "n").Int()
	if err != nil && !errors.Is(err, client.Nil) {
		return err
	}
	_, err = tx.TxPipelined(ctx, func(p client.Pipeliner) error {
		return p.Set(ctx, "n", strconv.Itoa(n+1), 0).Err()
	})
	return err
}

// The answer of a program is kept with the key, and must not outgrow it.
func TestLargeValuesOfHomes(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	large := strings.Repeat("x", 100_000)
	for _, n := range nodes { // one of them is the home
		c := client.NewClient(&client.Options{Addr: n.RedisAddress(), ReadTimeout: time.Minute})
		defer c.Close()
		if err := c.Set(t.Context(), "large", large, 0).Err(); err != nil {
			t.Fatal(err)
		}
		if was, err := c.SetArgs(t.Context(), "large", "small", client.SetArgs{Get: true}).Result(); was != large || err != nil {
			t.Errorf("SET with GET: %d bytes, %v", len(was), err)
		}
		if got, err := c.Get(t.Context(), "large").Result(); got != "small" || err != nil {
			t.Errorf("GET: %q, %v", got, err)
		}
		if testing.Short() { // under the race detector a step of 1000 items outlasts the patience with a home
			continue
		}
		for i := range 3 {
			all := make([]any, 1000)
			for j := range all {
				all[j] = i*len(all) + j
			}
			if err := c.SAdd(t.Context(), "many", all...).Err(); err != nil {
				t.Fatal(err)
			}
		}
		if gone, err := c.Del(t.Context(), "many").Result(); gone != 1 || err != nil {
			t.Errorf("DEL of 3000 members: %d, %v", gone, err)
		}
		if left, err := c.Exists(t.Context(), "many").Result(); left != 0 || err != nil {
			t.Errorf("after DEL: %d, %v", left, err)
		}
	}
}
