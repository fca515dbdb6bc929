package cli

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node"
)

// hookedOutput calls a function before the first write, while the command waits.
type hookedOutput struct {
	text strings.Builder
	once sync.Once
	hook func()
}

func (o *hookedOutput) Write(b []byte) (int, error) {
	o.once.Do(o.hook)
	return o.text.Write(b)
}

func (c *backupCluster) runWithHook(ctx context.Context, hook func(), args ...string) result {
	var errOut strings.Builder
	out := &hookedOutput{hook: hook}
	env := &base.Env{Stdout: out, Stderr: &errOut, Getenv: os.Getenv, Now: time.Now}
	code := run(ctx, env, append(args, "--endpoint="+c.configs[0].Listen))
	return result{code, out.text.String(), errOut.String()}
}

// rewindAround calls between after the rewind has taken its undo point, and before its first write.
func (c *backupCluster) rewindAround(between func(), flags ...string) result {
	return c.runWithHook(c.t.Context(), between, append([]string{"backup", "restore", c.repository, "--rewind"}, flags...)...)
}

func TestRewindCoversLateWrites(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	for _, name := range []string{"redis-0~slot", "redis-8~one"} {
		c.do("flushdb")
		c.do("mset", "{q}id", 1, "a b+{q}changed", "v", "{q}deleted", "v", "{q}untouched", "v", "q", "v")
		past, at, only := c.run("export", name), c.createRewindPoint(), "--bucket="+name
		c.do("incr", "{q}id")
		r := c.rewindAround(func() { c.do("set", "{q}new", "v") }, at, only)
		expectOutcome(t, r, 1, "changed during the rewind")

		const jobs = 300 // their names make a long reply
		r = c.rewindAround(func() {
			c.do("eval", "for i = 1, ARGV[1] do redis.call('hset', 'job:{q}' .. redis.call('incr', KEYS[1]), 'f', i) end return 1", 1, "{q}id", jobs)
			c.do("append", "a b+{q}changed", "bad")
			c.do("del", "{q}deleted")
			c.do("set", "q", "bad")
		}, at, only, "--force")
		c.expectExport("after a forced rewind", name, past)
		if n := strings.Count(r.out, "discarded"); r.code != 0 || n != jobs+4 {
			t.Errorf("%s: exit code %d, %d named keys: %s", name, r.code, n, r.err)
		}

		c.do("del", "a b+{q}changed")
		r = c.rewindAround(func() { c.do("mset", "a b+{q}new", "v", "{q}outside", "v") }, at, only, "--force", "--prefix=a b+")
		expectOutcome(t, r, 0, "discarded")
		c.run("get", name+"/{q}outside")
		c.do("del", "{q}outside")
		c.expectExport("after the rewind of a prefix", name, past)
	}
}

func TestRewindStartsAgainAtANewHome(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.do("set", "saved", "v")
	past, at := c.run("export", "redis-8~one"), c.createRewindPoint()
	c.do("flushdb")
	r := c.rewindAround(func() {
		c.do("set", "late", "v")
		c.check(c.nodes[0].Close())
		c.start(0)
		<-c.nodes[0].Ready()
	}, at, "--database=8", "--force")
	expectOutcome(t, r, 0, "starting again")
	c.expectExport("after the rewind", "redis-8~one", past)
}

func TestUndoPointsDisplaceNoBackup(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	expectUndoPoints := func(when string, want int) {
		if list := starling(t, "", "backup", "list", c.repository).out; strings.Count(list, "undo point") != want {
			t.Errorf("%s: want %d undo points:\n%s", when, want, list)
		}
	}
	pruneAfter := func(d time.Duration) {
		env := &base.Env{Now: func() time.Time { return time.Now().Add(d) }}
		expectOutcome(t, starlingIn(t.Context(), env, "backup", "prune", c.repository, "--keep=1"), 0, "")
	}
	c.do("set", "k", "good")
	at := c.createRewindPoint()
	c.rewind(at, "--database=0")
	c.do("flushdb")
	expectOutcome(t, c.tryRewind(at, "--bucket=typo", "--writers-stopped"), base.ExitNotFound, "")
	expectUndoPoints("after rewinds that wrote nothing", 0)
	c.rewind(at, "--database=0")
	pruneAfter(48 * time.Hour)
	for _, flag := range []string{"--allow-older", "--at=latest"} {
		expectOutcome(t, starling(t, "", "backup", "get", c.repository, "redis-0~slot/k", flag), 0, "good")
	}
	c.createBackup()
	pruneAfter(0)
	expectUndoPoints("within a day", 1)
	pruneAfter(48 * time.Hour)
	expectUndoPoints("after two days and a backup", 0)
}

func TestRewindWithSingleReplicas(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	putAll := func(value string) {
		for i := range 12 {
			c.run("put", fmt.Sprint("a/", i), value, "--n=1")
		}
	}
	putAll("good")
	past, flags := c.run("export", "a"), []string{c.createRewindPoint(), "--bucket=a", "--writers-stopped"}
	for down := 1; down <= 2; down++ { // one of them is a first replica
		putAll("bad")
		c.check(c.nodes[down].Close())
		r := c.tryRewind(flags...)
		expectOutcome(t, r, 1, "data that is only on "+c.configs[down].Name)
		expectOutcome(t, r, 1, "recreated 0,") // the key may still exist on its only replica
		c.start(down)
		<-c.nodes[down].Ready()
		c.await("the rewind succeeds", func() bool { return c.tryRewind(flags...).code == 0 })
		c.expectExport("after the second rewind", "a", past)
	}
}

func TestRevocationInASegmentSurvivesLaterBackups(t *testing.T) {
	t.Parallel()
	c, target := startBackupNodes(t, 1, node.RepairOptions{}), startBackupNodes(t, 1, node.RepairOptions{})
	createAdmin := func(at *backupCluster) (name, flag string) {
		text, _, _, err := at.nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Admin, Until: time.Now().Add(time.Hour)})
		c.check(err)
		file := filepath.Join(t.TempDir(), "token")
		c.check(os.WriteFile(file, []byte(text), 0o600))
		return access.NameOf(text), "--token-file=" + file
	}
	valid, admin := createAdmin(c)
	leaked, _ := createAdmin(c)
	_, targetAdmin := createAdmin(target)
	saved := c.createBackup("--with-tokens", admin)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	revoke := func() { c.run("token", "revoke", leaked, admin); stop() }
	expectOutcome(t, c.runWithHook(ctx, revoke, "backup", "follow", c.repository, "--with-tokens", admin), 0, "")
	c.createBackup()
	target.repository = c.repository
	if got := target.restore("--with-tokens", "--at="+saved.ID, targetAdmin).Tokens; len(got) != 1 || got[0] != valid {
		t.Errorf("restored the tokens %v, want only %s", got, valid)
	}
}

func TestRestoreInWrongOrderAdvisesAnEmptyCluster(t *testing.T) {
	t.Parallel()
	c, target := startBackupNodes(t, 1, node.RepairOptions{}), startBackupNodes(t, 1, node.RepairOptions{})
	c.run("put", "a/k", "v")
	older, newer := c.createRewindPoint(), c.createRewindPoint()
	target.run("backup", "restore", c.repository, older)
	expectOutcome(t, target.try("backup", "restore", c.repository, newer), 0, "start with an empty cluster")
}
