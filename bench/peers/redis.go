package peers

import (
	"bytes"
	"context"
	"fmt"
	"strconv"

	"github.com/starling-kv/starling/bench"
)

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
			c, err := startCluster(nodes, func(i int) (*process, error) { return startRedis(ctx, program, at, i, fsync) })
			if err != nil {
				return nil, err
			}
			c.dial = func(ctx context.Context, _ int) (bench.Conn, error) { return dialRedis(ctx, at.address(0)) }
			return c.awaitReady(ctx, func(ctx context.Context) error { return redisReady(ctx, at.address(0)) })
		},
	}
}

func startRedis(ctx context.Context, program string, at Location, i int, fsync string) (*process, error) {
	name := fmt.Sprintf("r%d", i+1)
	args := []string{
		"--bind", "127.0.0.1", "--port", strconv.Itoa(at.Port + i), "--save", "", "--appendonly", "yes",
		"--appendfsync", fsync, "--appenddirname", name, "--dbfilename", name + ".rdb", "--repl-diskless-sync-delay", "0",
	}
	if i > 0 {
		args = append(args, "--replicaof", "127.0.0.1", strconv.Itoa(at.Port))
	}
	return startProcess(ctx, at.Dir, name, program, args...)
}

// redisReady returns nil if both replicas are online.
func redisReady(ctx context.Context, addr string) error {
	client := bench.Redis{
		Endpoints: []string{addr}, Timeout: callTimeout,
		Read: func(p *bench.Pipeline, section []byte) { p.Add("INFO", section) },
	}
	conn, err := client.Dial(ctx, 0)
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // used only for this check
	info, err := conn.Get([]byte("replication"))
	if err != nil {
		return err
	}
	if n := bytes.Count(info.Value, []byte("state=online")); n < nodes-1 {
		return fmt.Errorf("only %d replicas are online", n)
	}
	return nil
}

func dialRedis(ctx context.Context, addr string) (bench.Conn, error) {
	client := bench.Redis{
		Endpoints: []string{addr}, Timeout: callTimeout,
		Read: func(p *bench.Pipeline, key []byte) { p.Add("GET", key) },
		Write: func(p *bench.Pipeline, key, value []byte) {
			p.Add("SET", key, value)
			p.Add("WAIT", []byte("1"), []byte("5000"))
		},
	}
	conn, err := client.Dial(ctx, 0)
	if err != nil {
		return nil, err
	}
	return redisConn{conn}, nil
}

// redisConn is a connection on which a write fails if WAIT reports that no replica has received it.
type redisConn struct{ bench.Conn }

func (c redisConn) Put(key, value, token []byte) (bench.Reply, error) {
	reply, err := c.Conn.Put(key, value, token)
	if err == nil && string(reply.Value) == "0" {
		return bench.Reply{}, &bench.StatusError{Status: "no replica has it"}
	}
	return reply, err
}
