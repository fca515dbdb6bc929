package cli

import (
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

func TestDropKeys(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.do("RPUSH", "list", "a", "b")
	c.do("XADD", "stream", "*", "a", "b")
	set, pairs := append(make([]any, 0, 1202), "SADD", "set"), append(make([]any, 0, 1201), "MSET")
	for i := range 600 { // more than one page of keys
		set, pairs = append(set, i, -i-1), append(pairs, "{k}"+strconv.Itoa(i), i)
	}
	c.do(set...)
	c.do(pairs...)
	for _, line := range []string{"put b/a1 x", "put b/a1 y --blind", "set add b/a2 x", "put b/kept x"} {
		c.run(strings.Fields(line)...)
	}
	for _, line := range []string{"delete b --prefix a", "delete b --prefix= --yes", "bucket delete b --with-keys"} {
		if r := c.try(strings.Fields(line)...); r.code != base.ExitUsage {
			t.Errorf("%s: %+v", line, r)
		}
	}
	c.run("delete", "b", "--prefix=a", "--yes")
	c.run("compact")
	c.run("bench", "run", "--bucket=b", "--workload=d", "--keys=20", "--connections=2", "--warm-up=0s", "--duration=50ms")
	if left := c.run("list", "b"); left != "kept\n" {
		t.Errorf("keys left: %q", left)
	}
	for _, name := range []string{"redis-0~slot", "redis-8~one"} {
		if out := c.run("bucket", "delete", name, "--with-keys", "--yes"); !strings.Contains(out, "deleted 603, failed 0") {
			t.Errorf("%s: %s", name, out)
		}
		if r := c.try("bucket", "show", name); r.code != base.ExitNotFound {
			t.Errorf("%s keeps its properties: %+v", name, r)
		}
	}
}

// Each item is stored with the name of its key, so these collections exceed a transaction although their members are few.
func TestBulkCommandsWithLongNames(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	set := append(make([]any, 0, 702), "SADD", strings.Repeat("s", 2000))
	zset := append(make([]any, 0, 502), "ZADD", strings.Repeat("z", 2000))
	add := append(make([]string, 0, 703), "set", "add", "b/"+strings.Repeat("s", 2000))
	for i := range 700 {
		set, add = append(set, i), append(add, strconv.Itoa(i))
	}
	for i := range 250 {
		zset = append(zset, i, strconv.Itoa(i)+strings.Repeat("m", 1000))
	}
	c.do(set...)
	c.do(zset...)
	if r := c.try(add...); !strings.Contains(r.err, "send fewer items") {
		t.Errorf("a request that exceeds a transaction: %.300s", r.err)
	}
	c.run("bucket", "set", "b", "--policy=lww")
	for _, want := range []string{"copied 2, identical 0, failed 0", "copied 0, identical 2, failed 0"} {
		if out := c.run("bucket", "copy", "redis-8~one", "b", "--non-atomic"); !strings.Contains(out, want) {
			t.Errorf("copy: %s, want %s", out, want)
		}
	}
	if out := c.run("bucket", "delete", "b", "--with-keys", "--yes"); !strings.Contains(out, "deleted 2, failed 0") {
		t.Errorf("delete: %s", out)
	}
}
