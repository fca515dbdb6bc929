package cli

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node"
)

// readStored returns the record that the first node stores for a key.
func (c *backupCluster) readStored(path string) kvjson.Record {
	c.t.Helper()
	var found struct {
		Record kvjson.Record `json:"record"`
	}
	_, text := clustertest.Send(http.MethodGet, c.configs[0].Admin, "/v1/replica/"+path, "")
	c.check(json.Unmarshal([]byte(text), &found))
	return found.Record
}

// readValues returns the sorted values that a read of all replicas shows.
func (c *backupCluster) readValues(path string) (values []string) {
	c.t.Helper()
	bucket, name, _ := strings.Cut(path, "/")
	o, err := c.client.Get(c.t.Context(), client.Key{Bucket: bucket, Name: name}, client.Read{R: "all"})
	if client.IsNotFound(err) {
		return nil
	}
	c.check(err)
	for _, s := range o.Siblings {
		values = append(values, string(s.Data))
	}
	slices.Sort(values)
	return values
}

func (c *backupCluster) overwrite(at int, path, value string) {
	c.t.Helper()
	status, text := clustertest.Send(http.MethodPut, c.configs[at].Listen, "/v1/kv/"+path+"?overwrite=true&w=all", value)
	if status != http.StatusNoContent {
		c.t.Errorf("overwrite %s: %d %s", path, status, text)
	}
}

// hideOverwrite overwrites a key through two nodes until it stores both values, and returns the one that reads show.
func (c *backupCluster) hideOverwrite(path, suffix string) string {
	c.t.Helper()
	c.await("two overwrites overlap", func() bool {
		var writers sync.WaitGroup
		for i, value := range []string{"one", "two"} {
			writers.Go(func() { c.overwrite(i, path, value+suffix) })
		}
		writers.Wait()
		return len(c.readStored(path).Siblings) == 2 && len(c.readValues(path)) == 1
	})
	return c.readValues(path)[0]
}

// No kind of restore shows a value that a concurrent overwrite was hiding at the time of the backup. A restored value does not
// compete with the overwrites of another cluster, because those need not have been concurrent with it.
func TestRestoreOfHiddenOverwrites(t *testing.T) {
	t.Parallel()
	source, target := startBackupCluster(t, node.RepairOptions{}), startBackupCluster(t, node.RepairOptions{})
	target.repository = source.repository
	source.hideOverwrite("probe/k", "") // the nodes now know that none of them runs an older release
	target.hideOverwrite("other/k", "")
	target.overwrite(0, "shop/older", "independent")
	winners := make(map[string]string)
	for key, suffix := range map[string]string{"small": "", "large": strings.Repeat("x", 100_000), "older": "", "newer": ""} {
		winners[key] = source.hideOverwrite("shop/"+key, suffix)
	}
	source.run("backup", "create", source.repository)
	target.overwrite(0, "shop/newer", "independent")

	expectWinners := func(c *backupCluster, when, bucket string) {
		t.Helper()
		for key, winner := range winners {
			want := []string{winner}
			if c == target && bucket == "shop" && (key == "older" || key == "newer") {
				want = []string{"independent", winner}
			}
			if got := c.readValues(bucket + "/" + key); !slices.Equal(got, want) {
				t.Errorf("%s: %s/%s is %.20q, want %.20q", when, bucket, key, got, want)
			}
		}
	}
	expectNoChange := func(c *backupCluster, when string) {
		t.Helper()
		hashRecords := func() (hashes []string) {
			for key := range winners {
				hashes = append(hashes, key+" "+c.readStored("shop/"+key).Hash)
			}
			slices.Sort(hashes)
			return hashes
		}
		before := hashRecords()
		for _, flags := range [][]string{nil, {"--deleted"}} {
			got := c.restore(flags...)
			if after := hashRecords(); got.RestoreResult.Restored > 0 || len(got.Deleted) > 0 || !slices.Equal(before, after) {
				t.Errorf("%s, with %q: %+v; the records changed from %q to %q", when, flags, got, before, after)
			}
			expectWinners(c, when, "shop")
		}
	}
	expectNoChange(source, "in the unchanged source")
	target.restore()
	expectWinners(target, "in another cluster", "shop")
	expectNoChange(target, "after a second restore")

	for _, c := range []*backupCluster{source, target} {
		c.restore("--bucket=shop", "--into=copy")
		expectWinners(c, "with --into", "copy")
	}
	for key := range winners {
		source.run("delete", "shop/"+key, "--w=all")
	}
	source.restore("--deleted")
	expectWinners(source, "with --deleted", "shop")
	expectNoChange(source, "after a restore with --deleted")
}
