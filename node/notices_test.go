package node

import (
	"context"
	"testing"
	"time"

	client "github.com/redis/go-redis/v9"
)

// A subscriber at one node gets the keyspace notifications of changes that clients make at the other nodes.
func TestKeyspaceNotifications(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	c := client.NewClient(&client.Options{Addr: nodes[0].RedisAddress()})
	defer c.Close()
	sub := c.PSubscribe(ctx, "__keyspace@0__:*")
	defer sub.Close()
	messages := sub.Channel()
	until(t, "the database is watched", func() bool {
		redis(t, nodes[1], "INCR probe")
		return len(messages) > 0
	})
	for i, step := range []struct{ command, key, event string }{
		{"SET cart milk", "cart", "set"},
		{"SADD seen ann", "seen", "sadd"},
		{"RPUSH jobs mail", "jobs", "rpush"},
		{"DEL cart", "cart", "del"},
		{"SREM seen ann", "seen", "del"},
	} {
		redis(t, nodes[1+i%2], step.command)
		for heard := false; !heard; { // an event may come again
			select {
			case m := <-messages:
				heard = m.Channel == "__keyspace@0__:"+step.key && m.Payload == step.event
			case <-ctx.Done():
				t.Fatalf("%s: no %s for %s", step.command, step.event, step.key)
			}
		}
	}
}
