package cli

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/backupcmd"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/node"
)

type createdBackup struct {
	ID       string `json:"id"`
	Keys     int    `json:"keys"`
	Complete bool   `json:"complete"`
}

func (c *backupCluster) createBackup(flags ...string) (out createdBackup) {
	c.t.Helper()
	c.check(json.Unmarshal([]byte(c.run(append([]string{"backup", "create", c.repository, "-o", "json"}, flags...)...)), &out))
	return out
}

func (c *backupCluster) createIncompleteBackup() (out createdBackup) {
	c.t.Helper()
	r := c.try("backup", "create", c.repository, "-o", "json")
	expectOutcome(c.t, r, 1, "is incomplete")
	c.check(json.Unmarshal([]byte(r.out), &out))
	return out
}

func expectOutcome(t *testing.T, r result, code int, text string) {
	t.Helper()
	if r.code != code || !strings.Contains(r.out+r.err, text) {
		t.Errorf("got %+v, want exit code %d and %q", r, code, text)
	}
}

func TestBackupReportsGaps(t *testing.T) {
	t.Parallel()
	c, target := startBackupCluster(t, node.RepairOptions{}), startBackupCluster(t, node.RepairOptions{})
	c.run("put", "users/ann", "x", "--w=all")
	c.check(c.nodes[2].Close())
	complete := c.createBackup("--require-complete")
	c.check(c.nodes[1].Close())
	advice := "(unread partitions 0-1): the last complete backup is " + complete.ID + ":"
	expectOutcome(t, c.try("backup", "create", c.repository), 1, advice)
	expectOutcome(t, c.try("backup", "create", c.repository, "--require-complete"), 1, advice)
	expectOutcome(t, c.try("doctor"), 1, "0 lost, 2 unread")
	expectOutcome(t, starling(t, "", "backup", "prune", c.repository, "--keep=1"), 0, "removed 1 backup")
	expectOutcome(t, starling(t, "", "backup", "list", c.repository), 0, "incomplete: 2 unread partitions")
	expectOutcome(t, starling(t, "", "backup", "verify", c.repository), 1, advice)
	expectOutcome(t, starling(t, "", "backup", "get", c.repository, "users/ann"), 1, "is incomplete")
	expectOutcome(t, target.try("backup", "restore", c.repository), 1, advice)
	target.run("backup", "restore", c.repository, "--at", complete.ID)
}

func TestSmallBucketStopsNoOther(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 3, node.RepairOptions{OldWrites: time.Second}, func(c *node.Config) { c.Partitions = 16 })
	target := startBackupCluster(t, node.RepairOptions{})
	c.run("bucket", "set", "locks", "--n=1", "--home")
	c.run("bucket", "set", "orders", "--home")
	c.await("new keys have only one replica", func() bool {
		return !slices.ContainsFunc(c.nodes, func(n *node.Node) bool { e, _ := n.Buckets().Get("locks"); return e.IsMigrating() })
	})
	const keys = 30
	putAll := func(prefix, value string) {
		for i := range keys {
			c.run("put", prefix+strconv.Itoa(i), value)
		}
	}
	putAll("orders/", "good")
	putAll("locks/", "held")
	before := c.createBackup()
	putAll("orders/", "bad")
	c.check(c.nodes[2].Close())
	expectOutcome(t, c.try("backup", "restore", c.repository, "--rewind", "--at", before.ID, "--bucket=orders"), 0, "overwrote 30,")
	if during := c.createIncompleteBackup(); during.Complete || during.Keys != 2*keys {
		t.Errorf("the backup without a node is %+v", during)
	}
	target.run("backup", "restore", c.repository, "--bucket=orders")
	expectOutcome(t, target.try("backup", "restore", c.repository, "--bucket=locks"), 1, "is incomplete")
	for i := range keys {
		expectOutcome(t, target.try("get", "orders/"+strconv.Itoa(i)), 0, "good")
		expectOutcome(t, target.try("get", "locks/"+strconv.Itoa(i)), 0, "held")
	}
}

func TestBackupShowsVisibleData(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	keys := c.fill()
	c.run("put", "plain/stock", "100")
	c.run("counter", "add", "plain/stock", "11")
	c.do("RPUSH", "{a}drained", "job")
	c.do("LPOP", "{a}drained")
	c.do("MSET", "{a}1", "x", "{a}2", "y")
	want := len(keys) + 1
	if got, size := c.createBackup().Keys, c.redis[0].DBSize(t.Context()).Val(); got != want+2*int(size) {
		t.Errorf("the backup has %d keys, want %d and twice %d", got, want, size)
	}
	for key, value := range map[string]string{"plain/stock": "111", "homed/counter": "12", "latest/siblings": "b"} {
		if r := starling(t, "", "backup", "get", c.repository, key); r.out != value {
			t.Errorf("%s: got %+v, want %s", key, r, value)
		}
	}
	c.do("FLUSHDB")
	if got := c.createBackup().Keys; got != want {
		t.Errorf("after FLUSHDB the backup has %d keys, want %d", got, want)
	}
	expectOutcome(t, c.try("backup", "restore", c.repository, "--deleted", "--database=8"), 3, "no matching keys")
	expectOutcome(t, starling(t, "", "backup", "get", c.repository, "redis-0~slot/hash"), 3, "does not contain")
	expectOutcome(t, c.try("backup", "restore", c.repository, "--bucket=plain", "--into=redis-1~slot"), 2, "Redis database 1 could not use")
}

func TestOlderBackupFillsOnlyGaps(t *testing.T) {
	t.Parallel()
	rules := reap.Rules{After: time.Second, IDMemory: time.Second}
	c := startBackupCluster(t, node.RepairOptions{ReapEvery: 200 * time.Millisecond, Reap: rules})
	c.run("put", "users/lost", "old")
	c.run("put", "users/erased", "x")
	c.run("put", "users/erased-later", "x")
	c.do("SADD", "admins", "ann", "bob")
	c.do("MSET", "{a}1", "x", "{a}2", "y")
	older := c.createBackup()
	c.run("delete", "users/erased")
	c.do("SREM", "admins", "bob")
	c.do("DEL", "{a}1", "{a}2")
	if trials.Slow() { // otherwise only the tombstone of erased-later is missing, because its pack is lost
		c.awaitCollection("users/erased")
	}
	c.createBackup("--full")
	intact, _ := filepath.Glob(c.repository + "/packs/*")
	c.run("put", "users/lost", "new")
	c.run("delete", "users/erased-later")
	c.createBackup()
	all, _ := filepath.Glob(c.repository + "/packs/*")
	for _, pack := range slices.DeleteFunc(all, func(name string) bool { return slices.Contains(intact, name) }) {
		c.check(os.Remove(pack))
	}
	for _, flags := range [][]string{nil, {"--deleted", "--only-lost"}} {
		target := startBackupCluster(t, node.RepairOptions{})
		target.repository = c.repository
		expectOutcome(t, target.try("backup", "restore", c.repository), 1, "users/lost")
		expectOutcome(t, starling(t, "", "backup", "list", c.repository), 0, "damaged")
		if r := target.try(append([]string{"backup", "restore", c.repository, "--at", older.ID, "--dry-run"}, flags...)...); r.code != 0 ||
			strings.Contains(r.err, "equal to the backup") {
			t.Errorf("%v: filling gaps must not advise replacing the data: %+v", flags, r)
		}
		if got := target.restore(append(flags, "--at", older.ID)...); !slices.Equal(got.Older, []string{"users/lost"}) {
			t.Errorf("%v: the keys with older values are %v", flags, got.Older)
		}
		expectOutcome(t, target.try("get", "users/lost"), 0, "old")
		expectOutcome(t, target.try("get", "users/erased"), 3, "")
		expectOutcome(t, target.try("get", "users/erased-later"), 3, "")
		for _, r := range target.redis {
			keys, admins := r.Keys(t.Context(), "*").Val(), r.SMembers(t.Context(), "admins").Val()
			if len(keys) != 1 || !slices.Equal(admins, []string{"ann"}) {
				t.Errorf("%v: the database has the keys %v and the admins %v", flags, keys, admins)
			}
		}
	}
}

func TestBackupKeepsTokens(t *testing.T) {
	t.Parallel()
	c, target := startBackupCluster(t, node.RepairOptions{}), startBackupCluster(t, node.RepairOptions{})
	target.repository = c.repository
	createToken := func(at *backupCluster, role access.Role) string {
		text, _, _, err := at.nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: role, Until: time.Now().Add(time.Hour)})
		c.check(err)
		return text
	}
	saveToken := func(text string) (flag string) {
		file := filepath.Join(t.TempDir(), "token")
		c.check(os.WriteFile(file, []byte(text), 0o600))
		return "--token-file=" + file
	}
	sourceAdmin, targetAdmin := saveToken(createToken(c, access.Admin)), saveToken(createToken(target, access.Admin))
	app, leaked := createToken(c, access.Write), createToken(c, access.Write)
	plain, saved := c.createBackup(), c.createBackup("--with-tokens", sourceAdmin)
	expectOutcome(t, target.try("backup", "restore", c.repository, "--with-tokens", "--at", plain.ID), 2, "no access tokens")
	if r := target.try("backup", "restore", c.repository, "--with-tokens"); r.code == 0 {
		t.Error("a client without credentials has restored tokens")
	}
	_, revokeErr := c.nodes[0].AccessAdmin().Revoke(t.Context(), access.NameOf(leaked))
	_, closeErr := target.nodes[0].AccessAdmin().Set(t.Context(), true)
	c.check(errors.Join(revokeErr, closeErr))
	c.createBackup("--with-tokens", sourceAdmin)

	restore := func(flags ...string) backupcmd.RestoreResult {
		return target.restore(append(flags, targetAdmin, "--at", saved.ID)...)
	}
	works := func(token string) bool { return target.try("put", "b/k", "v", saveToken(token)).code == 0 }
	restore()
	if got := restore("--with-tokens", "--dry-run"); len(got.Tokens) != 2 || works(app) {
		t.Errorf("the dry run lists %v, and the token works: %t", got.Tokens, works(app))
	}
	if restore("--with-tokens"); !works(app) || works(leaked) {
		t.Errorf("the valid token works: %t; the revoked one: %t", works(app), works(leaked))
	}
	target.run("token", "revoke", access.NameOf(app), targetAdmin)
	if got := restore("--with-tokens"); len(got.Tokens) > 0 || works(app) {
		t.Errorf("the restore has revived a revoked token: %v", got.Tokens)
	}
}
