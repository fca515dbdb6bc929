package api

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/httpd"
)

// FuzzRoutes sends arbitrary queries and bodies to the routes. No response may be an internal error.
func FuzzRoutes(f *testing.F) {
	type entrance struct{ method, path string }
	var all []entrance
	store := new(validatingKV)
	s := newServer(f, store)
	// Skip the routes that block, contact other nodes, or turn authentication on.
	waiting := []string{"/watch/", "/debug/pprof/", "/node/", "/dev", "/dev/", "/access"}
	for _, r := range s.routes {
		for _, v := range r.Methods {
			if v.Name == "HEAD" || slices.Contains(waiting, r.Path) {
				continue
			}
			path, query, _ := strings.Cut(validTarget(r.Path, v.Name), "?")
			f.Add(uint8(len(all)), query, validBody(r.Path, v.Name))
			if v.Name == "GET" || r.Path == "/buckets/" {
				f.Add(uint8(len(all)), "limit=2&from=1&to=5&after=a&prefix=a&by=score&reverse=true", "")
				f.Add(uint8(len(all)), "", `{"n": 3, "w": "quorum", "conflicts": "last_write_wins", "ttl": "1h", "home": true}`)
			}
			all = append(all, entrance{v.Name, path})
		}
	}
	f.Fuzz(func(t *testing.T, route uint8, query, body string) {
		if strings.ContainsAny(query, " \r\n") {
			return // FuzzConnection covers bytes that change the framing of the request
		}
		store.t, store.items, store.requests = t, nil, nil
		e := all[int(route)%len(all)]
		head := formatRequest(e.method, e.path+"?"+query, adminHeader, fmt.Sprintf("Content-Length: %d", len(body)))
		checkResponses(t, replayRequests(s, httpd.AdminPort, []byte(head+body)))
	})
}
