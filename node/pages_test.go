package node

import (
	"encoding/json"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/node/api/schema"
)

func (u endUser) deletePrefix(query string) (page schema.DeletedPage) {
	u.t.Helper()
	if err := json.Unmarshal([]byte(u.expect(200, "DELETE", "/kv/BUCKET?"+query, "")), &page); err != nil {
		u.t.Fatal(err)
	}
	return page
}

// fillUser stores values and three kinds of collections under the prefix {ann}/, and returns the number of keys.
func (u endUser) fillUser(events int) int {
	u.t.Helper()
	var lines strings.Builder
	for i := range events {
		fmt.Fprintf(&lines, `{"key": "{ann}/event/%d", "type": "value", "values": [{"data": "v"}]}`+"\n", i)
		if i%300 == 299 || i == events-1 {
			u.expect(200, "POST", "/import/BUCKET", lines.String())
			lines.Reset()
		}
	}
	u.expect(204, "PUT", "/kv/BUCKET/%7Bann%7D/event/0", "perhaps a sibling")
	u.expect(200, "POST", "/set/BUCKET/%7Bann%7D/event/0", `{"add": ["a"]}`)
	u.expect(200, "POST", "/hash/BUCKET/%7Bann%7D/profile", `{"set": {"a": "b"}}`)
	u.expect(200, "POST", "/zset/BUCKET/%7Bann%7D/scores", `{"set": {"a": 1}}`)
	u.expect(200, "POST", "/counter/BUCKET/%7Bann%7D/visits", `{"add": 1}`)
	return events + 3
}

func TestDeleteByPrefix(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	admin := newBackend(t, nodes[0], access.Grant{Role: access.Admin})
	buckets := map[string]string{"b": `{"policy": "siblings"}`, "c": `{"policy": "lww"}`, "d": `{"home": true}`, "e~tag": `{"home": true}`}
	for name, properties := range buckets {
		admin.expect(200, "PUT", "/buckets/"+name, properties)
		admin.expect(204, "PUT", "/kv/"+name+"/%7Bann%7D0", "kept")
	}
	u, reader := newBackend(t, nodes[0], access.Grant{Role: access.Write}), newBackend(t, nodes[0], access.Grant{Role: access.Read})
	u.url = nodes[0].ClientURL() + "/v1"
	const prefix = "prefix=%7Bann%7D/"
	reader.expect(403, "DELETE", "/kv/b?"+prefix, "")
	for _, query := range []string{"", "prefix=", "prefix=&after=a", "all=true", prefix + "&limit=1001", prefix + "&w=1"} {
		u.expect(400, "DELETE", "/kv/b?"+query, "")
	}
	u.expect(400, "DELETE", "/kv/b/?"+prefix, "")
	checkErased := func() {
		t.Helper()
		if left := u.fetchPage("/kv/BUCKET"); !slices.Equal(left.Keys, []string{"{ann}0"}) {
			t.Errorf("%s has the keys %q", u.bucket, left.Keys)
		}
		if again := u.deletePrefix(prefix); again.Deleted != 0 || again.Next != "" {
			t.Errorf("%s: a repeated delete returned %+v", u.bucket, again)
		}
	}
	for u.bucket = range buckets {
		keys := u.fillUser(600)
		if page := u.deletePrefix(prefix); page.Deleted != keys || page.Next != "" {
			t.Errorf("%s: got %+v, want %d keys in one request", u.bucket, page, keys)
		}
		checkErased()
	}
	admin.expect(200, "PUT", "/buckets/strict", `{"w": "all"}`)
	admin.expect(204, "PUT", "/kv/strict/k", "v")
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	for u.bucket = range buckets {
		left := u.fillUser(4)
		for page := (schema.DeletedPage{Next: "\x00"}); page.Next != ""; left -= page.Deleted {
			if page = u.deletePrefix(prefix + "&limit=3&after=" + url.QueryEscape(string(page.Next))); page.Deleted > 3 {
				t.Errorf("%s: got %+v with limit=3", u.bucket, page)
			}
		}
		if checkErased(); left != 0 {
			t.Errorf("%s: %d keys were not counted", u.bucket, left)
		}
	}
	if got := u.expect(503, "DELETE", "/kv/strict?prefix=k", ""); !strings.Contains(got, `key \"k\" failed`) {
		t.Errorf("a delete that misses the bucket's w: %s", got)
	}
}

// readItems returns the items of all pages of a collection, and calls between, if it is not nil, with the last item of each page.
func (u endUser) readItems(target string, between func(last string)) (items []string) {
	u.t.Helper()
	for cursor := ""; len(items) < 100; {
		var page struct {
			Items json.RawMessage `json:"items"`
			Next  jsontext.Text   `json:"next"`
		}
		var members []struct {
			Item string `json:"item"`
		}
		names := make([]string, 0, 3)
		err := json.Unmarshal([]byte(u.expect(200, "GET", target+cursor, "")), &page)
		if err == nil && json.Unmarshal(page.Items, &members) != nil {
			members, err = nil, json.Unmarshal(page.Items, &names)
		}
		if err != nil {
			u.t.Fatal(err)
		}
		for _, m := range members {
			names = append(names, m.Item)
		}
		if items = append(items, names...); page.Next == "" {
			break
		}
		if cursor = "&after=" + url.QueryEscape(string(page.Next)); between != nil {
			between(items[len(items)-1])
		}
	}
	return items
}

func TestPagesOfCollections(t *testing.T) {
	t.Parallel()
	u := newBackend(t, startCluster(t, 1)[0], access.Grant{Role: access.Admin})
	u.expect(200, "PUT", "/buckets/homes", `{"home": true}`)
	long := "c" + strings.Repeat("x", 3000)
	ascending := []string{"low", "0", "a", "b/1", "b/2", long, "d", "high"}
	scores := fmt.Sprintf(`{"set": {"low": -1e300, "0": 0, "a": -0.0, "b/1": 0.1, "b/2": 0.1, %q: 0.1, "d": 0.1, "high": 1e300}}`, long)
	for _, u.bucket = range []string{"b", "homes"} {
		for _, order := range []string{"asc", "desc"} {
			want := slices.Clone(ascending)
			if order == "desc" {
				slices.Reverse(want)
			}
			behind := map[string]string{"asc": "-1e301", "desc": "1e301"}[order]
			for _, change := range []string{"", `{"remove": [%q]}`, `{"set": {%q: ` + behind + `}}`} {
				for _, limit := range []int{1, 3} {
					u.expect(200, "POST", "/zset/BUCKET/z", scores)
					got := u.readItems(fmt.Sprintf("/zset/BUCKET/z?by=score&order=%s&limit=%d", order, limit), func(last string) {
						if change != "" {
							u.expect(200, "POST", "/zset/BUCKET/z", fmt.Sprintf(change, last))
						}
					})
					if !slices.Equal(got, want) {
						t.Errorf("%s, %s, limit %d, %s: got %.9q", u.bucket, order, limit, change, got)
					}
				}
			}
		}
		u.expect(200, "POST", "/zset/BUCKET/z", scores)
		u.expect(200, "POST", "/set/BUCKET/z", `{"add": ["`+strings.Join(ascending, `", "`)+`"]}`)
		for _, kind := range []string{"set", "zset"} {
			if got := u.readItems("/"+kind+"/BUCKET/z?limit=1", nil); !slices.Equal(got, slices.Sorted(slices.Values(ascending))) {
				t.Errorf("%s: the %s has %.9q", u.bucket, kind, got)
			}
		}
	}
}

// A large value uses up the bytes of a page, which then ends among the removed items.
func TestEmptyPageOfCollectionHasCursor(t *testing.T) {
	t.Parallel()
	u := newBackend(t, startCluster(t, 1)[0], access.Grant{Role: access.Admin})
	removed := make([]string, 200)
	for i := range removed {
		removed[i] = fmt.Sprintf(`"%d"`, i)
	}
	u.expect(200, "POST", "/set/b/k", `{"add": ["last", `+strings.Join(removed, ",")+`]}`)
	u.expect(200, "POST", "/set/b/k", `{"remove": [`+strings.Join(removed, ",")+`]}`)
	u.expect(204, "PUT", "/kv/b/k", strings.Repeat("x", 4<<20))
	if got := u.readItems("/set/b/k?limit=1", nil); !slices.Equal(got, []string{"last"}) {
		t.Errorf("the set has %q", got)
	}
}
