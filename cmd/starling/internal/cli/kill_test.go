package cli

import (
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestClusterSurvivesKilledNode runs three real processes, and kills the one that has coordinated all writes so far.
// The others must keep serving, and the node must return every value after its restart.
func TestClusterSurvivesKilledNode(t *testing.T) {
	t.Setenv(roleVar, "real")
	cluster := clustertest.New(t, 3, 3)
	cluster.Program = os.Args[0]
	nodes := cluster.StartFounders("--partitions=16", "--min-free=1MiB")

	var keys []client.Key
	writeAndCheck := func(n *clustertest.Node) {
		cl, err := client.New([]string{n.URL}, client.Config{Discovery: client.DiscoveryOff})
		if err != nil {
			t.Fatal(err)
		}
		defer cl.Close()
		for range 20 {
			key := client.Key{Bucket: "carts", Name: strconv.Itoa(len(keys))}
			if _, err := cl.Put(t.Context(), key, client.Value{Data: []byte(key.Name)}, client.Write{Timeout: 30 * time.Second}); err != nil {
				t.Fatalf("write %s through %s: %v", key.Name, n.Name, err)
			}
			keys = append(keys, key)
		}
		for _, key := range keys {
			got, err := cl.Get(t.Context(), key, client.Read{Timeout: 30 * time.Second})
			if err != nil || len(got.Siblings) != 1 || string(got.Siblings[0].Data) != key.Name {
				t.Fatalf("read %s through %s: got %v, error %v", key.Name, n.Name, got.Siblings, err)
			}
		}
	}
	writeAndCheck(nodes[0])
	nodes[0].Kill()
	writeAndCheck(nodes[1])
	clustertest.StartAll(nodes[0])
	writeAndCheck(nodes[0])
}
