package cli

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/backupcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

func TestRestoreSelection(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	for _, write := range [][]any{
		{"SET", "a:string", "v", "EX", 9999},
		{"INCRBY", "a:counter", 5},
		{"RPUSH", "a:list", "x", "y"},
		{"SADD", "set", "m"},
		{"HSET", "hash\xff", "f", "v"},
		{"ZADD", "zset", 1, "m"},
		{"XADD", "stream", "1-1", "f", "v"},
		{"XGROUP", "CREATE", "stream", "g", 0},
		{"XREADGROUP", "GROUP", "g", "c", "STREAMS", "stream", ">"},
	} {
		c.do(write...)
	}
	dump := func(db int) string {
		var out strings.Builder
		for _, read := range [][]any{
			{"GET", "a:string"},
			{"EXPIRETIME", "a:string"},
			{"GET", "a:counter"},
			{"LRANGE", "a:list", 0, -1},
			{"SMEMBERS", "set"},
			{"HGETALL", "hash\xff"},
			{"ZSCORE", "zset", "m"},
			{"XRANGE", "stream", "-", "+"},
			{"XPENDING", "stream", "g"},
		} {
			reply, err := c.redis[db].Do(t.Context(), read...).Result()
			fmt.Fprintln(&out, reply, err)
		}
		return out.String()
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

	c.restore("--database=0", "--prefix=hash\xff")
	checkSizes(0, 0)
	c.restore("--deleted", "--dry-run")
	checkSizes(0, 0)
	c.previewAndRestore("--deleted", "--database=0", "--key=hash\xff")
	checkSizes(1, 0)
	c.previewAndRestore("--deleted", "--bucket=redis-8~one", "--prefix=a:")
	checkSizes(1, 3)
	c.restore("--deleted", "--database=0", "--key=a:string")
	checkSizes(2, 3)
	for range 2 {
		c.previewAndRestore("--deleted", "--database=0")
		checkSizes(7, 3)
	}
	c.restore("--deleted", "--database=8")
	for db, want := range before {
		if got := dump(db); got != want {
			t.Errorf("client %d reads\n%swant\n%s", db, got, want)
		}
	}

	// A partial restore must not end the pause in garbage collection that an interrupted restore has left.
	isPaused := func() bool {
		return strings.Contains(c.try("backup", "restore", c.repository, "--database=0").err, "stays paused")
	}
	if isPaused() {
		t.Error("garbage collection is paused after the restores have finished")
	}
	response, err := base.Send(t.Context(), http.MethodPut, c.nodes[1].AdminURL()+"/v1/backup/records", strings.NewReader("{}"))
	c.check(err)
	c.check(response.Close())
	if got := []bool{isPaused(), isPaused()}; slices.Contains(got, false) {
		t.Errorf("paused after an interrupted restore: %v", got)
	}
	if c.restore(); isPaused() {
		t.Error("garbage collection is paused after a whole restore")
	}

	for code, cases := range map[int][][]string{
		base.ExitNotFound: {{"--bucket=none"}, {"--database=3"}, {"--database=8", "--prefix=b"}, {"--database=0", "--key=a:"}},
		base.ExitUsage: {
			{"--bucket="},
			{"--key=hash"},
			{"--database=0", "--prefix="},
			{"--into=b"},
			{"--database=0", "--into="},
			{"--database=0", "--into=a b"},
			{"--database=0", "--into=redis-8"},
		},
	} {
		for _, flags := range cases {
			if r := c.try(append([]string{"backup", "restore", c.repository}, flags...)...); r.code != code {
				t.Errorf("%q: got %+v, want exit code %d", flags, r, code)
			}
		}
	}
}

// previewAndRestore restores with --dry-run and then without, and expects the same report from both.
func (c *backupCluster) previewAndRestore(flags ...string) backupcmd.RestoreResult {
	c.t.Helper()
	preview, got := c.restore(append(flags, "--dry-run")...), c.restore(flags...)
	if got.DryRun = true; fmt.Sprint(preview) != fmt.Sprint(got) {
		c.t.Errorf("%q: the dry run reports %+v, and the restore %+v", flags, preview, got)
	}
	return got
}

func TestRestoreIntoAnotherBucket(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	// Reading a key back takes three commands. So read only one of the two last-write-wins buckets in full.
	keys := slices.DeleteFunc(c.fill(), func(key string) bool { return strings.HasPrefix(key, "latest/") && key != "latest/mixed" })
	c.run("backup", "create", c.repository)
	c.do("hset", "hash", "b", 2) // this key's records end up in two pack files
	c.do("mset", "~", "a group's log", "{~}a", "a member of the group")
	c.run("backup", "create", c.repository)
	want := make(map[string]string)
	for name, contents := range c.contents(keys) {
		if slices.Contains(keys, name) {
			name = "new-" + name
		}
		want[name] = contents
	}
	c.run("put", "plain/value", "changed")

	// The two Redis databases are restored into databases with each other's kind of key groups.
	targets := map[string]string{
		"plain": "new-plain", "latest": "new-latest", "homed": "new-homed", "redis-0~slot": "redis-9~one", "redis-8~one": "redis-1~slot",
	}
	for from, into := range targets {
		flags := []string{"--bucket=" + from, "--into=" + into, "--non-atomic"}
		if got := c.previewAndRestore(flags...); !slices.Equal(got.Created, []string{into}) || len(got.Changed) > 0 {
			t.Errorf("%q: %+v", flags, got)
		}
	}
	for _, from := range []string{"plain", "redis-0~slot"} {
		if got := c.restore("--bucket="+from, "--into="+targets[from]); got.RestoreResult.Restored > 0 || len(got.Changed) > 0 {
			t.Errorf("%s, repeated: %+v", from, got)
		}
	}
	for i, db := range []int{9, 1} {
		c.redis[i] = redis.NewClient(&redis.Options{Addr: c.configs[0].Redis.Listen, DB: db, ReadTimeout: time.Minute})
		defer c.redis[i].Close()
	}
	for i := range keys {
		keys[i] = "new-" + keys[i]
	}
	c.expectContents("in the target buckets", keys, want)
	if got := c.run("get", "plain/value"); got != "changed" {
		t.Errorf("the source bucket has %q", got)
	}

	c.run("put", "new-plain/value", "other")
	c.run("counter", "add", "new-plain/counter", "1")
	c.do("lpop", "list")
	c.do("del", "hash")
	c.do("set", "hash", "another type")
	keys = []string{"new-plain/value", "new-plain/counter"}
	want = c.contents(keys)
	for from, changed := range map[string]string{"plain": "new-plain/value", "redis-0~slot": "redis-9~one/list list head"} {
		got := c.previewAndRestore("--bucket="+from, "--into="+targets[from])
		if got.RestoreResult.Restored > 0 || !slices.Contains(got.Changed, changed) {
			t.Errorf("%s into a changed bucket: %+v", from, got)
		}
	}
	c.expectContents("after the targets changed", keys, want)

	c.run("set", "add", "implicit/k", "member")
	for _, pair := range [][2]string{{"plain", "latest"}, {"latest", "implicit"}, {"homed", "plain"}} {
		r := c.try("backup", "restore", c.repository, "--bucket="+pair[0], "--into="+pair[1])
		if r.code != base.ExitUsage || !strings.Contains(r.err, "name a new bucket") {
			t.Errorf("%s into %s: %+v", pair[0], pair[1], r)
		}
	}
}

// A restore must not hide the keys of a Redis database whose bucket has another name in the backup.
func TestRestoreIntoRenamedDatabase(t *testing.T) {
	t.Parallel()
	old, c := startBackupCluster(t, node.RepairOptions{}), startBackupCluster(t, node.RepairOptions{})
	for _, name := range []string{"redis-0~tag", "redis-0~slot"} { // the database uses the first of these
		old.run("bucket", "set", name, "--policy=lww", "--home")
	}
	old.do("SET", "saved", "v")
	c.repository = old.repository
	old.run("backup", "create", c.repository)
	c.do("SET", "live", "v")
	checkKeys := func(want ...string) {
		t.Helper()
		keys, err := c.redis[0].Keys(t.Context(), "*").Result()
		if slices.Sort(keys); err != nil || !slices.Equal(keys, want) {
			t.Fatalf("database 0 has the keys %q and the error %v, want %q", keys, err, want)
		}
	}

	if r := c.try("backup", "restore", c.repository); r.code != base.ExitUsage || !strings.Contains(r.err, "--into redis-0~slot") {
		t.Errorf("a whole restore: %+v, want a refusal that names the remedy", r)
	}
	checkKeys("live")
	c.restore("--database=0", "--into=redis-0~slot")
	checkKeys("live", "saved")

	c = startBackupCluster(t, node.RepairOptions{})
	c.repository = old.repository
	for range 2 {
		c.restore()
		checkKeys("saved")
	}
}

// The latest sibling has an expiry, which must not make the default TTL apply to an older one.
func TestRestoreIntoKeepsPermanentSibling(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.run("put", "carts/ann", "permanent", "--blind")
	c.run("bucket", "set", "carts", "--ttl=1h")
	c.run("put", "carts/ann", "temporary", "--blind")
	c.createBackup()
	c.restore("--bucket=carts", "--into=copy", "--non-atomic")
	if got := c.try("export", "copy"); strings.Count(got.out, `"data"`) != 2 || strings.Count(got.out, `"expires"`) != 1 {
		t.Errorf("%+v, want two values, of which one expires", got)
	}
}

func TestRestoreKeepsExemptionFromDefaultTTL(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	keys := []string{"string", "hash", "list"}
	c.do("DBSIZE") // creates the buckets
	c.run("bucket", "set", "redis-8~one", "--ttl=1h")
	c.do("SET", "string", "v")
	c.do("HSET", "hash", "f", "v")
	c.do("RPUSH", "list", "x")
	for _, key := range keys {
		c.do("PERSIST", key)
	}
	c.run("backup", "create", c.repository)
	c.do("FLUSHDB")
	c.restore("--deleted", "--database=8")
	for _, key := range keys {
		if ttl, err := c.redis[1].Do(t.Context(), "TTL", key).Int(); ttl != -1 {
			t.Errorf("the restored %s has the TTL %d (%v), want none", key, ttl, err)
		}
	}
}
