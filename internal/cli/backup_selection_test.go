package cli

import (
	"fmt"
	"testing"

	"github.com/starling-kv/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

func TestRestoreSelection(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	for _, write := range [][]any{
		{"SET", "a:string", "v", "EX", 9999}, {"INCRBY", "a:counter", 5}, {"RPUSH", "a:list", "x", "y"}, {"SADD", "set", "m"},
		{"HSET", "hash", "f", "v"}, {"ZADD", "zset", 1, "m"}, {"XADD", "stream", "1-1", "f", "v"},
		{"XGROUP", "CREATE", "stream", "g", 0}, {"XREADGROUP", "GROUP", "g", "c", "STREAMS", "stream", ">"},
	} {
		c.do(write...)
	}
	dump := func(db int) (out string) {
		for _, read := range [][]any{
			{"GET", "a:string"}, {"EXPIRETIME", "a:string"}, {"GET", "a:counter"}, {"LRANGE", "a:list", 0, -1}, {"SMEMBERS", "set"},
			{"HGETALL", "hash"}, {"ZSCORE", "zset", "m"}, {"XRANGE", "stream", "-", "+"}, {"XPENDING", "stream", "g"},
		} {
			out += fmt.Sprintln(c.redis[db].Do(t.Context(), read...).Result())
		}
		return out
	}
	checkSizes := func(want ...int64) {
		t.Helper()
		for db, r := range c.redis {
			if keys, err := r.Keys(t.Context(), "*").Result(); err != nil || int64(len(keys)) != want[db] {
				t.Fatalf("client %d sees the keys %q and the error %v, want %d keys", db, keys, err, want[db])
			}
		}
	}
	before := []string{dump(0), dump(1)}
	c.run("backup", "create", c.repository)
	c.do("FLUSHDB")

	c.restore("--database=0", "--key=hash")
	checkSizes(0, 0)
	c.restore("--deleted", "--database=0", "--key=hash")
	checkSizes(1, 0)
	c.restore("--deleted", "--bucket=redis-8~one", "--prefix=a:")
	checkSizes(1, 3)
	c.restore("--deleted", "--database=0", "--key=a:string")
	checkSizes(2, 3)
	for range 2 {
		c.restore("--deleted", "--database=0")
		checkSizes(7, 3)
	}
	c.restore("--deleted", "--database=8")
	for db, want := range before {
		if got := dump(db); got != want {
			t.Errorf("client %d reads\n%swant\n%s", db, got, want)
		}
	}

	for code, cases := range map[int][][]string{
		base.ExitNotFound: {{"--bucket=none"}, {"--database=3"}, {"--database=8", "--prefix=b"}, {"--database=0", "--key=a:"}},
		base.ExitUsage:    {{"--bucket="}, {"--key=hash"}, {"--database=0", "--prefix="}},
	} {
		for _, flags := range cases {
			if r := c.try(append([]string{"backup", "restore", c.repository}, flags...)...); r.code != code {
				t.Errorf("%q: got %+v, want exit code %d", flags, r, code)
			}
		}
	}
}
