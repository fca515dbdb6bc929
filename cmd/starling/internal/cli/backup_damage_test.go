package cli

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

func (c *backupCluster) listFiles(pattern string) []string {
	names, err := filepath.Glob(filepath.Join(c.repository, pattern))
	c.check(err)
	return names
}

// zeroFiles damages files without changing their sizes. The returned function repairs them.
func (c *backupCluster) zeroFiles(names []string) (repair func()) {
	saved := make(map[string][]byte)
	for _, name := range names {
		data, err := os.ReadFile(name)
		c.check(err)
		saved[name] = data
		c.check(os.WriteFile(name, make([]byte, len(data)), 0o600))
	}
	return func() {
		for name, data := range saved {
			c.check(os.WriteFile(name, data, 0o600))
		}
	}
}

// runOffline runs a backup command that needs no cluster.
func (c *backupCluster) runOffline(t *testing.T, verb string, args ...string) result {
	t.Helper()
	return starling(t, "", append([]string{"backup", verb, c.repository}, args...)...)
}

func (c *backupCluster) expectStates(t *testing.T, want ...string) {
	t.Helper()
	var states []string
	for line := range strings.Lines(c.runOffline(t, "list").out) {
		if words := strings.Fields(line); len(words) > 0 && strings.HasPrefix(words[0], "20") {
			states = append(states, words[len(words)-1])
		}
	}
	var listed []createdBackup
	c.check(json.Unmarshal([]byte(c.runOffline(t, "list", "-o", "json").out), &listed))
	hasState := func(b createdBackup, state string) bool { return b.Complete == (state == "complete") }
	if !slices.Equal(states, want) || !slices.EqualFunc(listed, want, hasState) {
		t.Errorf("the backups are listed as %v and %+v, want %v", states, listed, want)
	}
}

// createSharingBackups creates three backups, and returns the packs that only the last two need.
func createSharingBackups(t *testing.T) (c *backupCluster, shared []string) {
	t.Helper()
	c = startBackupNodes(t, 1, node.RepairOptions{})
	c.run("put", "orders/k", "old")
	c.createBackup()
	first := c.listFiles("packs/*")
	c.run("put", "orders/k", "new", "--overwrite")
	c.createBackup()
	c.createBackup()
	return c, slices.DeleteFunc(c.listFiles("packs/*"), func(name string) bool { return slices.Contains(first, name) })
}

func TestDamageIsListed(t *testing.T) {
	t.Parallel()
	c, shared := createSharingBackups(t)
	repair := c.zeroFiles(shared)
	expectOutcome(t, c.runOffline(t, "verify"), 1, "is damaged")
	c.expectStates(t, "complete", "damaged", "damaged")
	repair()
	expectOutcome(t, c.runOffline(t, "verify"), 0, "no damage found")
	c.expectStates(t, "complete", "damaged", "complete")
}

func TestPruneKeepsLastIntactBackup(t *testing.T) {
	t.Parallel()
	removeAll := func(c *backupCluster, names []string) {
		for _, name := range names {
			c.check(os.Remove(name))
		}
	}
	for name, c := range map[string]struct{ isMissing, isVerified, lacksMarks bool }{
		"verified":                {isVerified: true},
		"verified by release 0.8": {isVerified: true, lacksMarks: true},
		"missing, not verified":   {isMissing: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster, shared := createSharingBackups(t)
			if cluster.zeroFiles(shared); c.isMissing {
				removeAll(cluster, shared)
			}
			if c.isVerified {
				expectOutcome(t, cluster.runOffline(t, "verify"), 1, "is damaged")
			}
			if c.lacksMarks {
				removeAll(cluster, cluster.listFiles("backups/*.damaged"))
			}
			before := cluster.listFiles("backups/*")
			expectOutcome(t, cluster.runOffline(t, "prune", "--keep=1", "--dry-run"), 0, "would remove 1 backup")
			if after := cluster.listFiles("backups/*"); !slices.Equal(after, before) {
				t.Errorf("the dry run has changed %v to %v", before, after)
			}
			expectOutcome(t, cluster.runOffline(t, "prune", "--keep=1"), 0, "removed 1 backup")
			cluster.expectStates(t, "complete", "damaged")
			var kept []createdBackup
			cluster.check(json.Unmarshal([]byte(cluster.runOffline(t, "list", "-o", "json").out), &kept))
			expectOutcome(t, cluster.runOffline(t, "get", "orders/k", "--at="+kept[0].ID), 0, "old")

			cluster.createBackup()
			expectOutcome(t, cluster.runOffline(t, "prune", "--keep=1"), 0, "removed 2 backups")
			if left := cluster.listFiles("backups/*"); len(left) != 1 {
				t.Errorf("after the repair, these files are left: %v", left)
			}
		})
	}
}

func TestPruneRefusesWithoutIntactBackup(t *testing.T) {
	t.Parallel()
	c, _ := createSharingBackups(t)
	c.zeroFiles(c.listFiles("packs/*"))
	expectOutcome(t, c.runOffline(t, "verify"), 1, "is damaged")
	expectOutcome(t, c.runOffline(t, "prune", "--keep=1"), 1, "every complete backup is damaged")
	expectOutcome(t, c.runOffline(t, "prune", "--window=1m"), base.ExitUsage, "31d for months, or 1m0s for minutes")
	c.expectStates(t, "damaged", "damaged", "damaged")
}

func TestCommandsUseLatestPoint(t *testing.T) {
	t.Parallel()
	c, target := startBackupNodes(t, 1, node.RepairOptions{}), startBackupNodes(t, 1, node.RepairOptions{})
	c.run("put", "orders/first", "v")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := make(chan result, 1)
	go func() {
		ended <- starlingIn(ctx, &base.Env{}, "backup", "follow", c.repository, "--every=100ms", "--endpoint="+c.configs[0].Listen)
	}()
	c.await("the follower has stored a point", func() bool { return len(c.listFiles("segments/*.zst")) > 0 })
	scheduled := c.createBackup()
	c.run("put", "orders/late", "tea")
	c.await("a point has the write", func() bool { return c.runOffline(t, "get", "orders/late", "--at=latest").code == 0 })
	stop()
	expectOutcome(t, <-ended, 0, "")

	expectOutcome(t, c.runOffline(t, "get", "orders/late"), 0, "tea")
	expectOutcome(t, c.runOffline(t, "get", "orders/late", "--at="+scheduled.ID), base.ExitNotFound, "")
	target.run("backup", "restore", c.repository)
	expectOutcome(t, target.try("get", "orders/late"), 0, "tea")
	verified := c.runOffline(t, "verify")
	expectOutcome(t, verified, 0, "2 keys, no damage found")
	expectOutcome(t, verified, 0, "1 key, no damage found")

	expectOutcome(t, c.runOffline(t, "list"), 0, "restorable")
	c.zeroFiles(c.listFiles("segments/*")[:1])
	expectOutcome(t, c.runOffline(t, "verify"), 1, "damaged")
	if r := c.runOffline(t, "list"); strings.Contains(r.out, "restorable") {
		t.Errorf("the points after a damaged segment are listed:\n%s", r.out)
	}
}
