//go:build e2e

package chaos

import (
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
)

// startOnOwnDisks starts the initial members of c, each with a small file system as its data directory.
func startOnOwnDisks(c *clustertest.Cluster) (nodes []*clustertest.Node, disks []*rig.Disk) {
	for slot := range founders {
		disk, err := rig.NewDisk(c.T.Context(), c.DataDir(c.Slot(slot).Name), "ext4", 600<<20)
		if err != nil {
			c.T.Fatal(err)
		}
		c.T.Cleanup(func() { _ = disk.Unmount(c.T.Context()) })
		disks = append(disks, disk)
	}
	return c.StartFounders("--partitions=16"), disks
}

// breakDisk fills a node's disk or makes its syncs fail, and waits until its store reports the state "full" or "failed".
func breakDisk(n *clustertest.Node, disk *rig.Disk, state string) {
	if state == "failed" {
		stop, err := rig.FailSyncs(n.T.Context(), n.PID())
		if err != nil {
			n.T.Fatal(err)
		}
		n.T.Cleanup(stop)
	} else if err := disk.Fill(); err != nil {
		n.T.Fatal(err)
	}
	clustertest.Await(n.T, "the store of "+n.Name+" is "+state, func() bool {
		clustertest.Send(http.MethodPut, n.Listen, "/v1/kv/probes/k?overwrite=true", "causes a sync")
		_, text := clustertest.Send(http.MethodGet, n.Admin, "/v1/cluster", "")
		return strings.Contains(text, `"store":"`+state+`"`)
	})
}

// A node whose disk takes no writes still responds, but cannot fetch the writes that it has missed. A backup must get
// them from another replica. If no disk takes writes, the backup must save what it can, and warn.
func TestBackupWithUnwritableDisks(t *testing.T) {
	t.Parallel()
	if err := errors.Join(rig.CheckMount("ext4"), rig.CheckInstalled("strace")); err != nil {
		t.Skipf("the test %v", err)
	}
	if !runIsolated(t) {
		return
	}
	if err := rig.EnableLoopback(); err != nil {
		t.Fatal(err)
	}
	for _, state := range []string{"full", "failed"} {
		for _, linearizable := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, linearizable=%t", state, linearizable), func(t *testing.T) {
				t.Parallel()
				checkBackupWithUnwritableDisks(t, state, linearizable)
			})
		}
	}
}

func checkBackupWithUnwritableDisks(t *testing.T, state string, linearizable bool) {
	t.Helper()
	const keys = 200
	c := clustertest.New(t, founders, founders)
	nodes, disks := startOnOwnDisks(c)
	if linearizable {
		c.MustCLI(nodes[0].URL, "bucket", "set", "b", "--policy=lww", "--home")
	}
	writeKeys := func(value, w string, count int) {
		for i := range count {
			clustertest.Await(t, "a write succeeds", func() bool {
				status, _ := clustertest.Send(http.MethodPut, nodes[0].Listen, fmt.Sprintf("/v1/kv/b/%d?overwrite=true&w=%s", i, w), value)
				return status == http.StatusNoContent
			})
		}
	}
	writeKeys("old", "all", keys/2)
	breakDisk(nodes[2], disks[2], state)
	writeKeys("new", "2", keys)
	if out, values := backUpAndRestore(c, keys); values["new"] != keys || strings.Contains(out, inconsistentWarning) {
		t.Errorf("with one bad disk, the backup has the values %v, want %d new ones: %s", values, keys, out)
	}
	breakDisk(nodes[1], disks[1], state)
	breakDisk(nodes[0], disks[0], state)
	if out, values := backUpAndRestore(c, keys/2); values["old"]+values["new"] != keys/2 || !strings.Contains(out, "warning:") {
		t.Errorf("with three bad disks, the backup has the values %v, want %d and a warning: %s", values, keys/2, out)
	}
}

// backUpAndRestore copies c to a new cluster through a backup, and reads the first keys there. It returns the output
// of the backup command, and how many keys have each value.
func backUpAndRestore(c *clustertest.Cluster, keys int) (out string, values map[string]int) {
	c.T.Helper()
	repository := filepath.Join(c.T.TempDir(), "backups")
	out, err := c.CLI(c.Endpoints()[0], "backup", "create", repository)
	if (err != nil) != strings.Contains(out, inconsistentWarning) {
		c.T.Fatalf("a backup must fail if and only if it is incomplete: %v: %s", err, out)
	}
	target := clustertest.New(c.T, 1, 1).StartFounders("--partitions=16")[0]
	defer target.Kill()
	if text, err := c.CLI(target.URL, "backup", "restore", repository); (err != nil) != strings.Contains(out, inconsistentWarning) {
		c.T.Fatalf("a restore must fail if and only if the backup is incomplete: %v: %s\nbackup create: %s", err, text, out)
	}
	values = make(map[string]int)
	for i := range keys {
		if status, value := clustertest.Send(http.MethodGet, target.Listen, fmt.Sprintf("/v1/kv/b/%d", i), ""); status == http.StatusOK {
			values[value]++
		}
	}
	return out, values
}
