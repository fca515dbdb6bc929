package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node"
)

// The steps share one cluster, because starting it takes most of the time.
func TestWholeBucketCommands(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.testSmallerN()
	c.testRollback()
	c.testNodeDown()
}

func (c *backupCluster) testNodeDown() {
	key, holder := c.findRemoteKey("thin")
	c.runLines("bucket set thin --policy=lww", "put thin/"+key+" v --n=1", "bucket set empty --policy=lww")
	exported := c.exportLines("carts")
	c.check(c.nodes[holder].Close())
	note := "note: could not read " + c.configs[holder].Name + ";"
	for _, command := range []string{
		"list carts", "list carts --values", "export carts", "bucket copy carts old", "delete old --prefix=k1 --yes",
		"bucket delete old --with-keys --yes",
	} {
		if r := c.try(strings.Fields(command + " --attempts=1")...); r.code != 0 || strings.Count(r.err, note) != 1 {
			c.t.Errorf("%s while a node is down: %+v", command, r)
		}
	}
	if c.runLines("bucket delete empty"); c.exportLines("carts") != exported {
		c.t.Errorf("the export differs while a node is down:\n%s", c.exportLines("carts"))
	}
	for _, step := range [][2]string{
		{"export thin", "--quorum-only"},
		{"bucket copy thin carts", "--quorum-only"},
		{"bucket copy old thin", "--quorum-only"},
		{"bucket delete thin", "--keep-keys"},
		{"delete thin --prefix=k --yes", "--quorum-only"},
	} {
		c.runLines("put old/" + key + " v")
		command, alternative := step[0], step[1]
		if r := c.try(strings.Fields(command + " --attempts=1")...); r.code == 0 || !strings.Contains(r.err, alternative) {
			c.t.Errorf("%s with a smaller n while a node is down: %+v", command, r)
		}
		c.runLines(command + " " + alternative)
	}
}

// runLines runs commands that must succeed, and returns the output of the last.
func (c *backupCluster) runLines(lines ...string) (out string) {
	c.t.Helper()
	for _, line := range lines {
		out = c.run(strings.Fields(line)...)
	}
	return out
}

// exportLines returns the export of a bucket without its header.
func (c *backupCluster) exportLines(bucket string) string {
	_, lines, _ := strings.Cut(c.run("export", bucket), "\n")
	return lines
}

func (c *backupCluster) testSmallerN() {
	const keys = 6
	c.runLines("bucket set copy --policy=siblings")
	for i := range keys {
		for _, format := range []string{
			"put few/k%d v --n=1", "set add few/ks%d a --n=1", "set add few/ks%d b", "put copy/k%d old --n=1", "set add copy/ks%d old --n=1",
			"put copy/extra%d old --n=1",
		} {
			c.runLines(fmt.Sprintf(format, i))
		}
	}
	exported := c.exportLines("few")
	if strings.Count(exported, `"v"`) != keys || strings.Count(exported, `["a","b"]`) != keys {
		c.t.Errorf("the export is incomplete:\n%s", exported)
	}
	if listed := c.run("list", "few"); strings.Count(listed, "\n") != 2*keys {
		c.t.Errorf("the listing is incomplete:\n%s", listed)
	}
	if c.runLines("bucket copy few copy --delete"); c.exportLines("copy") != exported {
		c.t.Errorf("the copy differs:\n%s", c.exportLines("copy"))
	}
	if left := c.runLines("delete few --prefix=k --yes", "list few --n=1"); left != "" {
		c.t.Errorf("keys were not deleted:\n%s", left)
	}
}

// testRollback follows the manual's recipe, for a bucket without properties.
func (c *backupCluster) testRollback() {
	c.runLines("put carts/k1 good", "put carts/k2 good", "put carts/k3 a --meta=m=1", "put carts/k3 b --blind",
		"put carts/k4 a", "put carts/k4 b --blind", "set add carts/k4 good")
	before := c.exportLines("carts")
	c.run("backup", "create", c.repository)
	c.runLines("put carts/k1 bad", "put carts/k2 bad", "put carts/k2 good --blind", "put carts/k3 b", "put carts/k4 bad --blind",
		"set add carts/k4 bad")
	c.run("backup", "restore", c.repository, "--bucket=carts", "--into=old", "--non-atomic")
	for _, want := range []string{"copied 4, identical 0", "copied 0, identical 4"} {
		out, after := c.runLines("bucket copy old carts --non-atomic"), c.exportLines("carts")
		if !strings.HasPrefix(out, want) || after != before {
			c.t.Errorf("%swant %s; the bucket has\n%swant\n%s", out, want, after, before)
		}
	}
}
