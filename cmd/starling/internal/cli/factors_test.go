package cli

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/node"
)

const factorKeys = 24

// The steps share one cluster, because starting it takes most of the time.
func TestOwnNHidesNothing(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 5, node.RepairOptions{}, func(c *node.Config) { c.Partitions = 16 })
	c.forEachKey("put plain/k%d v", "put pairs/k%d v --n=2", "put small/k%d v --n=1", "put gone/k%d v --n=1")
	for _, read := range []string{"get plain/k%d --n=5 --r=2", "get small/k%d", "get small/k%d --r=1", "get small/k%d --n=5"} {
		c.forEachKey(read) // a missing key fails the command
	}
	for _, list := range []string{"list small --r=quorum", "list small --r=1", "list plain --n=5 --r=2"} {
		if listed := c.runLines(list); strings.Count(listed, "\n") != factorKeys {
			t.Errorf("%s is incomplete:\n%s", list, listed)
		}
	}
	for i := range factorKeys {
		_, err := c.client.Delete(t.Context(), client.Key{Bucket: "gone", Name: fmt.Sprint("k", i)}, client.Write{})
		c.check(err)
	}
	if left := c.runLines("list gone --n=1"); left != "" {
		t.Errorf("keys have survived their deletes:\n%s", left)
	}
	c.testOwnNWithNodeDown()
}

func (c *backupCluster) forEachKey(formats ...string) {
	c.t.Helper()
	for _, format := range formats {
		for i := range factorKeys {
			c.runLines(fmt.Sprintf(format, i))
		}
	}
}

// findRemoteKey returns a key whose first replica is not the first node, which receives the requests, and the index of that replica.
func (c *backupCluster) findRemoteKey(bucket string) (name string, holder int) {
	view := c.nodes[0].Views().Current()
	for i := 0; holder == 0; i++ {
		name = fmt.Sprint("k-", i)
		first := view.Owners(view.Partition(client.Key{Bucket: bucket, Name: name}.Hash()), 1)[0]
		holder = slices.IndexFunc(c.nodes, func(n *node.Node) bool { return n.ID() == first })
	}
	return name, holder
}

func (c *backupCluster) testOwnNWithNodeDown() {
	key, holder := c.findRemoteKey("small")
	c.run("put", "small/"+key, "v", "--n=1")
	c.check(c.nodes[holder].Close())
	for _, command := range []string{"get small/" + key, "delete small/" + key, "list small --r=quorum"} {
		if r := c.try(strings.Fields(command + " --attempts=1")...); r.code == 0 || !strings.Contains(r.err, "for n=1") {
			c.t.Errorf("%s while the only replica is down: %+v", command, r)
		}
	}
	c.forEachKey("get plain/k%d", "get pairs/k%d")
	c.try("backup", "create", c.repository)
	expectOutcome(c.t, starling(c.t, "", "backup", "list", c.repository), 0, "incomplete")
}
