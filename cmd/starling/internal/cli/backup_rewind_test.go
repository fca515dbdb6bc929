package cli

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/backupcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

// createRewindPoint takes a backup, and returns the flag that selects it.
func (c *backupCluster) createRewindPoint() string {
	return "--at=" + strings.Fields(c.run("backup", "create", c.repository))[0]
}

func (c *backupCluster) tryRewind(flags ...string) result {
	return c.try(append([]string{"backup", "restore", c.repository, "--rewind"}, flags...)...)
}

func (c *backupCluster) rewind(flags ...string) (out backupcmd.RewindResult) {
	c.t.Helper()
	c.check(json.Unmarshal([]byte(c.run(append([]string{"backup", "restore", c.repository, "--rewind", "-o", "json"}, flags...)...)), &out))
	return out
}

func (c *backupCluster) expectExport(when, bucket, want string) {
	c.t.Helper()
	got := strings.Split(c.run("export", bucket), "\n")
	for i, line := range strings.Split(want, "\n") {
		if got[i] != line {
			c.t.Errorf("%s: line %d of %s is %.300s, want %.300s", when, i+1, bucket, got[i], line)
			return
		}
	}
}

func appendNumbers(command []any, count int) []any {
	for i := range count {
		command = append(command, i)
	}
	return command
}

// repeatDuring calls background in a loop while do runs.
func repeatDuring(background, do func()) {
	var stop atomic.Bool
	var running sync.WaitGroup
	defer running.Wait()
	defer stop.Store(true)
	background()
	running.Go(func() {
		for !stop.Load() {
			background()
		}
	})
	do()
}

func TestRewindEveryType(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.fill()
	c.do(appendNumbers([]any{"sadd", "{g}large", strings.Repeat("long name", 1000)}, 1100)...)
	c.do("sadd", "{g}grows", "a")
	c.do("mset", "g", "a log record", "{g}other", "v")
	buckets, past := []string{"plain", "latest", "homed", "redis-0~slot", "redis-8~one"}, map[string]string{}
	for _, name := range buckets {
		c.run("bucket", "set", name, "--ttl=5h") // the existing keys must not get it
		past[name] = c.run("export", name)
	}
	at := c.createRewindPoint()
	for _, name := range buckets[:3] {
		for _, command := range []string{
			"put B/value bad", "delete B/large", "delete B/siblings", "counter add B/counter 1", "delete B/both",
			"set add B/mixed c", "expire B/mixed 2h", "hash set B/new f=1",
		} {
			c.run(strings.Fields(strings.Replace(command, "B", name, 1))...)
		}
	}
	c.do("persist", "string")
	c.do("expire", "counter", 999)
	c.do("set", "hash", "another type")
	c.do("zadd", "zset", 7, "a", 8, "c")
	c.do("lpop", "list")
	c.do("xack", "stream", "workers", "1-0")
	c.do("xtrim", "stream", "maxlen", 2)
	c.do("del", "g", "{g}other")
	c.do("srem", "{g}large", 5, strings.Repeat("long name", 1000))
	c.do(appendNumbers([]any{"sadd", "{g}grows"}, 1100)...)
	for i, name := range buckets {
		flags, spoiled := []string{at, "--bucket=" + name}, c.run("export", name)
		backups, _ := filepath.Glob(c.repository + "/*/*")
		preview := c.rewind(append(flags, "--dry-run")...)
		if after, _ := filepath.Glob(c.repository + "/*/*"); !slices.Equal(backups, after) {
			t.Errorf("%s: the dry run has changed the repository", name)
		}
		if i < 3 {
			if r := c.tryRewind(flags...); r.code != base.ExitUsage || !strings.Contains(r.err, "--writers-stopped") {
				t.Errorf("%s with running writers: %+v", name, r)
			}
			flags = append(flags, "--writers-stopped")
		}
		c.expectExport("before the rewind", name, spoiled)
		got := c.rewind(flags...)
		c.expectExport("after the rewind", name, past[name])
		if again := c.rewind(flags...); got.Counts != preview.Counts || again.Total() != 0 {
			t.Errorf("%s: dry run %+v, rewind %+v, repeated %+v", name, preview.Counts, got.Counts, again.Counts)
		}
		c.run(strings.Fields(strings.ReplaceAll(got.Undo, "'", ""))[1:]...)
		c.expectExport("after the undo", name, spoiled)
	}
	c.run("bucket", "delete", "homed", "--with-keys", "--yes")
	c.rewind(at, "--bucket=homed", "--writers-stopped")
	c.expectExport("after the bucket was deleted", "homed", past["homed"])
}

//nolint:contextcheck // the helpers use the test's context
func TestRewindUnderWriters(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	ctx, db := t.Context(), c.redis[1]
	c.do(appendNumbers([]any{"rpush", "jobs"}, 1000)...)
	c.do("set", "user:ann", "v")
	at := c.createRewindPoint()
	c.do("flushdb")
	repeatDuring(func() { db.RPush(ctx, "jobs", "new") }, func() {
		var r result
		for attempt := 0; r.code == 0 && attempt < 20; attempt++ { // until a write follows the undo point
			db.FlushDB(ctx)
			r = c.tryRewind(at, "--database=8")
		}
		expectOutcome(t, r, 1, "--force")
		if db.Exists(ctx, "user:ann").Val() != 0 {
			t.Error("a part of the skipped group was rewound")
		}
		c.rewind(at, "--database=8", "--force")
		if got := db.LIndex(ctx, "jobs", 999).Val(); got != "999" {
			t.Errorf("the last saved job is %q", got)
		}
		db.MSet(ctx, "user:ann", "bad", "user:bob", "bad", "other", "kept")
		c.rewind(at, "--database=8", "--prefix=user:")
		if got := fmt.Sprint(db.MGet(ctx, "user:ann", "user:bob", "other").Val()); got != "[v <nil> kept]" {
			t.Errorf("after the rewind of a prefix: %s", got)
		}
	})
	for code, cases := range map[int][][]string{
		base.ExitUsage:    {{at}, {"--database=8"}, {at, "--database=8", "--into=b"}, {at, "--database=8", "--prefix="}},
		base.ExitNotFound: {{at, "--database=3"}, {at, "--database=8", "--key=none"}},
	} {
		for _, flags := range cases {
			if r := c.tryRewind(flags...); r.code != code {
				t.Errorf("%q: %+v, want exit code %d", flags, r, code)
			}
		}
	}
}

func TestImportNeverEmptiesAKey(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	ctx, db, file := t.Context(), c.redis[0], filepath.Join(t.TempDir(), "export.jsonl")
	db.Do(ctx, appendNumbers([]any{"sadd", "set"}, 1100)...)
	db.RPush(ctx, "list", "a", "b")
	c.check(os.WriteFile(file, []byte(c.run("export", "redis-0~slot")), 0o600))
	repeatDuring(func() {
		if members, elements := db.SCard(ctx, "set").Val(), db.LLen(ctx, "list").Val(); members != 1100 || elements != 2 {
			t.Errorf("a reader saw %d members and %d elements", members, elements)
		}
	}, func() {
		for range 5 {
			c.run("import", file)
		}
	})
}

func TestRestoreAddsNoExpiry(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.run("bucket", "set", "carts", "--policy=lww")
	c.run("put", "carts/older", "v")
	c.run("set", "add", "carts/set", "m")
	c.run("bucket", "set", "carts", "--ttl=1h")
	c.run("put", "carts/exempt", "v")
	c.run("expire", "carts/exempt", "never")
	want := c.run("export", "carts")
	c.createRewindPoint()
	c.restore("--bucket=carts", "--into=old")
	c.run("bucket", "copy", "old", "carts")
	c.expectExport("after a copy of the restored bucket", "carts", want)
	c.run("bucket", "delete", "carts", "--with-keys", "--yes")
	c.restore("--bucket=carts", "--deleted")
	c.expectExport("after a restore of deleted keys", "carts", want)
}

// A value and a collection under one key have separate expiries, which every bulk tool must keep.
func TestBulkToolsKeepValueTTL(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	for bucket, flag := range map[string]string{"plain": "--policy=lww", "linear": "--home"} {
		c.run("bucket", "set", bucket, "--policy=lww")
		c.run("bucket", "set", bucket, flag)
		c.run("set", "add", bucket+"/lasting", "m")
		c.run("set", "add", bucket+"/later", "m", "--ttl=3h")
		c.run("set", "add", bucket+"/same", "m", "--ttl=1h")
		for _, key := range []string{"lasting", "later", "same"} {
			c.run("put", bucket+"/"+key, "v", "--ttl=2h")
		}
		want, file := c.run("export", bucket), filepath.Join(t.TempDir(), "export.jsonl")
		if n := strings.Count(want, `"expires"`); n != 5 {
			t.Fatalf("the export has %d expiries, want 5:\n%s", n, want)
		}
		c.check(os.WriteFile(file, []byte(want), 0o600))
		at := c.createRewindPoint()
		for tool, restore := range map[string]func(){
			"an import": func() { c.run("import", file) },
			"a rewind":  func() { c.rewind(at, "--bucket="+bucket, "--writers-stopped") },
		} {
			c.run("expire", bucket+"/lasting", "5h")
			c.run("expire", bucket+"/later", "never")
			c.run("put", bucket+"/same", "other", "--ttl=4h")
			restore()
			c.expectExport("after "+tool, bucket, want)
		}
		c.run("bucket", "set", bucket+"-copy", "--policy=lww")
		c.run("bucket", "copy", bucket, bucket+"-copy")
		c.run("bucket", "delete", bucket, "--with-keys", "--yes")
		c.restore(at, "--bucket="+bucket, "--deleted", "--non-atomic")
		c.expectExport("after a restore of deleted keys", bucket, want)
		c.run("bucket", "copy", bucket+"-copy", bucket)
		c.expectExport("after two copies", bucket, want)
	}
}
