package cli

import (
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/node"
)

// Long members survive a backup, whether it is restored over their removal or into another cluster.
func TestBackupOfLongNames(t *testing.T) {
	prefix := strings.Repeat("p", 3000)
	members := []string{prefix + "a", prefix + "b", prefix + strings.Repeat("c", 1<<20)}
	check := func(c *backupCluster) {
		t.Helper()
		for _, r := range c.redis {
			got, err := r.ZRangeArgs(t.Context(), redis.ZRangeArgs{Key: "jobs", Start: 0, Stop: -1}).Result()
			if err != nil || !slices.Equal(got, members) {
				t.Errorf("the sorted set has %d members, or other ones: %v", len(got), err)
			}
		}
		if got := c.listSet("plain/long"); !slices.Equal(got, members) {
			t.Errorf("the set has %d members, or other ones", len(got))
		}
	}
	c := startBackupCluster(t, node.RepairOptions{})
	for _, m := range members {
		c.do("ZADD", "jobs", 1, m)
		c.run("set", "add", "plain/long", m)
	}
	check(c)
	c.run("backup", "create", c.repository)
	c.do("DEL", "jobs")
	c.run(append([]string{"set", "remove", "plain/long"}, members...)...)
	if got := c.listSet("plain/long"); len(got) > 0 {
		t.Errorf("%d members are left after their removal", len(got))
	}
	c.restore("--deleted")
	check(c)

	other := startBackupCluster(t, node.RepairOptions{})
	other.repository = c.repository
	other.restore()
	check(other)
}

// listSet reads a set over HTTP, one member per page, and sorts it.
func (c *backupCluster) listSet(path string) (members []string) {
	c.t.Helper()
	for query := ""; ; {
		response, err := Send(c.t.Context(), http.MethodGet, c.nodes[1].ClientURL()+"/set/"+path+"?limit=1"+query, nil)
		c.check(err)
		var page struct {
			Items []string      `json:"items"`
			Next  jsontext.Text `json:"next"`
		}
		c.check(errors.Join(json.NewDecoder(response).Decode(&page), response.Close()))
		if members = append(members, page.Items...); page.Next == "" {
			slices.Sort(members)
			return members
		}
		query = "&after=" + url.QueryEscape(string(page.Next))
	}
}
