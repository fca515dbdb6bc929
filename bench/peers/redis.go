package peers

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/bench"
)

// redisPoolSize gives each caller a connection. By default, go-redis opens at most ten per core, and further callers wait.
const redisPoolSize = 4096

// Redis returns a Redis primary with two replicas. A write is SET followed by WAIT 1, so it is acknowledged
// once one replica has it in memory. Reads go to the primary. fsync is the appendfsync setting: "everysec" or
// "always".
func Redis(ctx context.Context, at Location, fsync string) bench.System {
	program, version, missing := findProgram(ctx, "redis-server", "--version", "Redis", "redis-server")
	name := "redis"
	setting := "primary and 2 replicas, SET then WAIT 1, append-only file synced every second; a failover can lose writes"
	if fsync == "always" {
		name = "redis always"
		setting = "primary and 2 replicas, SET then WAIT 1, append-only file synced before the primary replies"
	}
	return bench.System{
		Name: name, Version: version, Setting: setting, Missing: missing,
		Variants: []bench.Variant{{Name: name, Sync: fsync == "always"}},
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			at := at.forStore(store)
			c, err := startCluster(ctx, at, nodes, func(i int) (*process, error) { return startRedis(ctx, program, at, i, fsync) })
			if err != nil {
				return nil, err
			}
			client := redis.NewClient(&redis.Options{Addr: at.address(0), PoolSize: redisPoolSize, ReadTimeout: callTimeout})
			c.closers = append(c.closers, func() { _ = client.Close() }) // it fails only if the client is already closed
			c.endpoints, c.dial = c.endpoints[:1], newRedisConn(client).dial
			return c.awaitReady(ctx, func(ctx context.Context) error { return checkRedisReplicas(ctx, client) })
		},
	}
}

func startRedis(ctx context.Context, program string, at Location, i int, fsync string) (*process, error) {
	name := fmt.Sprintf("r%d", i+1)
	args := []string{
		"--bind", loopback, "--port", strconv.Itoa(at.Port + i), "--save", "", "--appendonly", "yes",
		"--appendfsync", fsync, "--appenddirname", name, "--dbfilename", name + ".rdb", "--repl-diskless-sync-delay", "0",
	}
	if i > 0 {
		args = append(args, "--replicaof", loopback, strconv.Itoa(at.Port))
	}
	return startProcess(ctx, at.Dir, name, program, args...)
}

// checkRedisReplicas returns nil if both replicas are online.
func checkRedisReplicas(ctx context.Context, client *redis.Client) error {
	// The client would log each refused connection while the server starts.
	conn, err := loopbackDialer{}.DialContext(ctx, "tcp", client.Options().Addr)
	if err != nil {
		return err
	}
	_ = conn.Close() // nothing was sent
	info, err := client.Info(ctx, "replication").Result()
	if err != nil {
		return err
	}
	if n := strings.Count(info, "state=online"); n < nodes-1 {
		return fmt.Errorf("only %d replicas are online", n)
	}
	return nil
}

// newRedisConn returns a connection on which a write fails unless a replica has received it.
func newRedisConn(client *redis.Client) driverConn {
	return driverConn{
		get: func(ctx context.Context, key []byte) (bool, error) {
			err := client.Get(ctx, string(key)).Err()
			if errors.Is(err, redis.Nil) {
				return false, nil
			}
			return err == nil, err
		},
		put: func(ctx context.Context, key, value []byte) error {
			const waitMillis = 5000
			pipeline := client.Pipeline()
			pipeline.Set(ctx, string(key), value, 0)
			replicas := pipeline.Do(ctx, "WAIT", 1, waitMillis)
			if _, err := pipeline.Exec(ctx); err != nil {
				return err
			}
			if replicas.Val() == int64(0) {
				return errors.New("no replica has received the write")
			}
			return nil
		},
	}
}
