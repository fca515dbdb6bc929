package node

import (
	"encoding/json"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

// TestInspectData checks what operators see of a cluster's data and resources. The steps share one cluster,
// because starting it takes most of the time.
func TestInspectData(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 4)
	send := func(method, url, body string, header map[string]string, into any) {
		t.Helper()
		res := doRequest(t, method, url, header, strings.NewReader(body))
		if res.status >= 300 || into != nil && json.Unmarshal([]byte(res.body), into) != nil {
			t.Fatalf("%s %s: %d %s", method, url, res.status, res.body)
		}
	}
	awaitUsage := func(n *Node, header map[string]string, want map[string]schema.Usage) {
		t.Helper()
		waitFor(t, "the usage on "+n.cfg.Name, func() bool {
			var list schema.BucketList
			send(http.MethodGet, n.ClientURL()+"/v1/buckets?usage=true", "", header, &list)
			got := make(map[string]schema.Usage)
			for _, b := range list.Buckets {
				got[b.Bucket.Bucket] = *b.Usage
			}
			return maps.Equal(got, want)
		})
	}
	url := nodes[0].ClientURL()
	send(http.MethodPut, url+"/v1/buckets/empty", "", nil, nil)
	send(http.MethodPut, url+"/v1/kv/carts/ann?w=all", "milk", nil, nil)
	send(http.MethodPut, url+"/v1/kv/files/a?w=all", strings.Repeat("x", 100_000), nil, nil)
	send(http.MethodPost, url+"/v1/hash/users/7?w=all", `{"set":{"name":"Ann","city":"Rome"}}`, nil, nil)
	send(http.MethodPut, url+"/v1/kv/gone/k?w=all", "v", nil, nil)
	read := doRequest(t, http.MethodGet, url+"/v1/kv/gone/k", nil, nil)
	send(http.MethodDelete, url+"/v1/kv/gone/k?w=all", "", map[string]string{"X-Starling-Context": read.header.Get("X-Starling-Context")}, nil)
	want := map[string]schema.Usage{
		"empty": {Exact: true}, "carts": {Keys: 1, Bytes: 7, Exact: true}, "files": {Keys: 1, Bytes: 100_001, Exact: true},
		"users": {Keys: 1, Bytes: 16, Exact: true},
	}
	for _, n := range nodes { // for each key, one of the nodes is not a replica
		awaitUsage(n, nil, want)
	}
	var plain schema.BucketList
	if send(http.MethodGet, url+"/v1/buckets", "", nil, &plain); len(plain.Buckets) != 1 || plain.Buckets[0].Usage != nil {
		t.Errorf("without usage=true: %+v", plain)
	}

	var key schema.Explanation
	send(http.MethodGet, nodes[0].AdminURL()+"/v1/explain/users/7", "", nil, &key)
	for _, h := range key.Preference {
		holds := len(h.Collections) == 1 && h.Collections[0].Kind == "hash" && h.Collections[0].Records == 2
		if holds != h.Owner || len(key.CollectionsDiffer) > 0 {
			t.Errorf("%+v, differing: %v", h, key.CollectionsDiffer)
		}
	}

	conn, err := net.Dial("tcp", nodes[1].RedisAddress())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	waitFor(t, "the resources of n2", func() bool {
		var all schema.Nodes
		send(http.MethodGet, nodes[0].AdminURL()+"/v1/nodes", "", nil, &all)
		if all.Nodes[1].Repairs == nil {
			return false
		}
		r := all.Nodes[1].Repairs.Machine.Resources
		return r.RedisConnections == 1 && r.Memory > 0 && r.DiskUsed > 0 && r.DiskUsed < r.DiskTotal
	})
	_ = conn.Close()

	token, _, _, err := nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Read, Buckets: []string{"users"}})
	if err != nil {
		t.Fatal(err)
	}
	first := slices.IndexFunc(nodes, func(n *Node) bool { return n.cfg.Name == key.Preference[0].Node })
	if err := nodes[first].Close(); err != nil {
		t.Fatal(err)
	}
	other := nodes[(first+1)%len(nodes)]
	want["empty"] = schema.Usage{} // the stopped node might have the bucket's only keys
	awaitUsage(other, nil, want)
	if _, err := other.AccessAdmin().Set(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	awaitUsage(other, map[string]string{"Authorization": "Bearer " + token}, map[string]schema.Usage{"users": want["users"]})
}
