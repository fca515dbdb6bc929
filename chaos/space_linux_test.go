//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	redis "github.com/redis/go-redis/v9"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

const commandsWithSpace = `MSET a 1 b 2 c 3 d 4 e 5; HSET h f 1 g 2; SADD s x y z; RPUSH l 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15
ZADD z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i 10 j 11 k; XADD x 1 f v; XADD x 2 f v; XADD x 3 f v; XGROUP CREATE x g 0`

// commandsWithoutSpace has every command that writes. Those that Redis refuses come first.
//
//nolint:dupword // commands repeat their arguments
const commandsWithoutSpace = `APPEND a 1; BITFIELD a SET u8 0 1; BITOP OR n a; SETBIT a 0 1; COPY a n; DECR a; DECRBY a 1; GETSET a 2
INCR a; INCRBY a 1; INCRBYFLOAT a 1; MSET n 1; MSETNX n 1; PSETEX n 9000 1; SET n 1; SETEX n 9 1; SETNX n 1; SETRANGE a 0 2
HINCRBY h f 1; HINCRBYFLOAT h f 1; HMSET h n 1; HSET h n 1; HSETNX h n 1; PFADD n 1; PFMERGE n
BLMOVE l n LEFT LEFT 1; BRPOPLPUSH l n 1; LMOVE l n LEFT LEFT; RPOPLPUSH l n; LINSERT l AFTER 1 n; LSET l 0 n
LPUSH l n; LPUSHX l n; RPUSH l n; RPUSHX l n; SADD s n; SDIFFSTORE n s; SINTERSTORE n s; SUNIONSTORE n s
ZADD z 1 n; ZINCRBY z 1 a; ZDIFFSTORE n 1 z; ZINTERSTORE n 1 z; ZUNIONSTORE n 1 z; ZRANGESTORE n z 0 1
XADD x 4 f v; XSETID x 9; XGROUP CREATE x n 0; XGROUP CREATECONSUMER x g n; EVAL redis.call('set','n',1) 0
EVAL return(redis.call('set','job',redis.call('lpop','l'))) 0; EVAL #!lua_flags=allow-oom|return(redis.call('incr','job')) 0
EXPIRE a 900; PEXPIRE a 900000; EXPIREAT a 2000000000; PEXPIREAT a 2000000000000; PERSIST a; GETEX a EX 900; GETDEL a
DEL b; UNLINK c; RENAME d d2; RENAMENX e e2; HDEL h f; SREM s x; SMOVE s s2 y; SPOP s
LPOP l; RPOP l; LMPOP 1 l LEFT; BLPOP l 1; BRPOP l 1; BLMPOP 1 1 l LEFT; LREM l 1 8; LTRIM l 1 3; LRANGE l 0 -1
ZREM z a; ZREMRANGEBYLEX z - [b; ZREMRANGEBYRANK z 0 0; ZREMRANGEBYSCORE z 4 4; ZPOPMIN z; ZPOPMAX z; ZMPOP 1 z MIN
BZPOPMIN z 1; BZPOPMAX z 1; BZMPOP 1 1 z MIN; XREADGROUP GROUP g c STREAMS x >; XACK x g 1; XCLAIM x g d 0 2; XAUTOCLAIM x g e 0 0
XDEL x 1; XTRIM x MAXLEN 1; XGROUP SETID x g 0; XGROUP DELCONSUMER x g e; XGROUP DESTROY x g; DBSIZE; FLUSHDB; DBSIZE; FLUSHALL`

// compareWithRedis sends each command that Starling has to both servers. In an argument, _ is a space and | a line break.
func compareWithRedis(t *testing.T, ours, theirs *redis.Client, commands string) {
	t.Helper()
	known, escapes := ours.Command(t.Context()).Val(), strings.NewReplacer("_", " ", "|", "\n")
	if len(known) == 0 {
		t.Fatal("COMMAND has failed")
	}
	for line := range strings.FieldsFuncSeq(commands, func(r rune) bool { return r == ';' || r == '\n' }) {
		var args []any
		for word := range strings.FieldsSeq(line) {
			args = append(args, escapes.Replace(word))
		}
		send := func(c *redis.Client) string {
			reply, err := c.Do(t.Context(), args...).Result()
			if redis.HasErrorPrefix(err, "OOM") {
				return "OOM"
			}
			return fmt.Sprint(reply, err)
		}
		if known[strings.ToLower(fmt.Sprint(args[0]))] == nil {
			t.Logf("%s is not supported", args[0])
		} else if got, want := send(ours), send(theirs); got != want {
			t.Errorf("%s: %s, but Redis replies %s", line, got, want)
		}
	}
}

func startRealRedis(t *testing.T) *redis.Client {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "s")
	server := exec.CommandContext(t.Context(), "redis-server", "--port", "0", "--unixsocket", socket, "--save", "")
	if err := server.Start(); err != nil {
		t.Skipf("install redis-server: %v", err)
	}
	c := redis.NewClient(&redis.Options{Network: "unix", Addr: socket, Protocol: 2})
	t.Cleanup(func() { _, _ = c.Close(), server.Wait() })
	clustertest.Await(t, "Redis responds", func() bool { return c.Ping(t.Context()).Err() == nil })
	return c
}

// Above a quota and on full disks, commands get the replies of a Redis above maxmemory, and HTTP requests can remove data.
//
//nolint:contextcheck // the helpers use the test's context
func TestWithoutSpaceLikeRedis(t *testing.T) {
	theirs, s, ctx := startRealRedis(t), clustertest.New(t, founders, founders), t.Context()
	s.Redis = true
	nodes := s.StartFounders("--redis-mode=standalone")
	ours := redis.NewClient(&redis.Options{Addr: nodes[0].Redis, Protocol: 2, ReadTimeout: clustertest.Timeout})
	defer ours.Close()
	compareAfter := func(exhaustSpace func()) {
		theirs.ConfigSet(ctx, "maxmemory", "0")
		clustertest.Await(t, "a write succeeds", func() bool { return ours.Set(ctx, "a", 1, 0).Err() == nil })
		compareWithRedis(t, ours, theirs, commandsWithSpace+"; SETRANGE ballast 15000 x")
		theirs.ConfigSet(ctx, "maxmemory", "1")
		exhaustSpace()
		compareWithRedis(t, ours, theirs, commandsWithoutSpace)
	}
	compareAfter(func() {
		s.MustCLI(nodes[0].URL, "bucket", "set", "redis-0~one", "--quota", "10kB")
		clustertest.Await(t, "the quota applies", func() bool { return ours.Set(ctx, "a", 1, 0).Err() != nil })
	})
	s.MustCLI(nodes[0].URL, "bucket", "set", "redis-0~one", "--quota", "0")
	s.MustCLI(nodes[0].URL, "bucket", "set", "homed~one", "--home")
	sendToBuckets(nodes[0], "PUT /kv/B/k v", "PUT /kv/B/l v", "PUT /kv/B/m v", `POST /counter/B/c {"add":1}`,
		`POST /set/B/s {"add":["a","b"]}`, `POST /hash/B/s {"set":{"a":"1","b":"2"}}`)
	compareAfter(func() { restartBelowReserve(nodes) })
	sendToBuckets(nodes[0], "DELETE /kv/B/k?overwrite=true", "DELETE /counter/B/c", `POST /expire/B/s {"ttl":"1h"}`,
		`POST /set/B/s {"remove":["a"]}`, "DELETE /set/B/s", "DELETE /hash/B/s",
		`POST /batch {"atomic":true,"requests":[{"delete":"homed~one/l","overwrite":true}]}`)
	for _, name := range []string{"plain", "homed~one"} {
		s.MustCLI(nodes[0].URL, "bucket", "delete", name, "--with-keys", "--yes")
	}
	flags := theirs.Command(ctx).Val()
	for name, c := range ours.Command(ctx).Val() {
		if other := flags[name]; other != nil && slices.Contains(c.Flags, "denyoom") != slices.Contains(other.Flags, "denyoom") {
			t.Errorf("%s has the flags %v, but in Redis %v", name, c.Flags, other.Flags)
		}
	}
}

// sendToBuckets expects requests to succeed in a leaderless and in a linearizable bucket, for which B stands.
func sendToBuckets(n *clustertest.Node, lines ...string) {
	for _, name := range []string{"plain", "homed~one"} {
		for _, line := range lines {
			parts := strings.Split(strings.Replace(line, "/B/", "/"+name+"/", 1)+" ", " ")
			if status, text := clustertest.Send(parts[0], n.Listen, "/v1"+parts[1], parts[2]); status/100 != 2 {
				n.T.Errorf("%v: %d %s", parts, status, text)
			}
		}
	}
}

// restartBelowReserve gives the nodes a reserve that exceeds the free space.
func restartBelowReserve(nodes []*clustertest.Node) {
	for _, n := range nodes {
		var disk unix.Statfs_t
		if err := unix.Statfs(n.DataDir(), &disk); err != nil {
			n.T.Fatal(err)
		}
		n.Stop()
		n.Start(fmt.Sprint("--min-free=", disk.Bavail*uint64(disk.Bsize)*5/4))
	}
	for _, n := range nodes {
		clustertest.Await(n.T, n.Name+" serves deletes", func() bool {
			status, _ := clustertest.Send(http.MethodDelete, n.Listen, "/v1/kv/plain/none?overwrite=true&w=all", "")
			return status == http.StatusNoContent
		})
	}
}
