package clienttest_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client/clienttest"
)

// A delete of the value keeps the expiry if collections remain, and otherwise removes it.
func TestDeleteKeepsExpiryOfCollections(t *testing.T) {
	const key, batch = "/carts/ida", `"requests": [{"delete": "carts/ida", "overwrite": true}]}`
	deletes := map[string]struct{ method, path, body, report string }{
		"overwrite":    {"DELETE", "/kv" + key + "?overwrite=true", "", "set, hash"},
		"context":      {"DELETE", "/kv" + key, "", "set, hash"},
		"condition":    {"DELETE", "/kv" + key, "", "set, hash"},
		"counter":      {"DELETE", "/counter" + key, "", ""},
		"batch":        {"POST", "/batch", "{" + batch, `"holds":["set","hash"]`},
		"atomic batch": {"POST", "/batch", `{"atomic": true, ` + strings.Replace(batch, "true", `true, "if_match": "*"`, 1), ""},
	}
	for _, mode := range []string{`"policy": "siblings"`, `"policy": "lww"`, `"home": true`, `"home": true, "policy": "lww"`} {
		for _, source := range []string{"key", "never", "value", "bucket"} {
			for way, d := range deletes {
				if way == "atomic batch" && !strings.Contains(mode, "home") {
					continue
				}
				t.Run(mode+","+source+","+way, func(t *testing.T) {
					c, header := clienttest.New(t), http.Header{}
					send := func(method, path, body string) *httptest.ResponseRecorder {
						t.Helper()
						w, r := httptest.NewRecorder(), httptest.NewRequestWithContext(t.Context(), method, "/v1"+path, strings.NewReader(body))
						r.Header, header = header, http.Header{}
						if c.ServeHTTP(w, r); w.Code >= 300 {
							t.Fatalf("%s %s: %d %s", method, path, w.Code, w.Body)
						}
						return w
					}
					putValue := func() {
						send("PUT", "/kv"+key+"?overwrite=true"+map[string]string{"value": "&ttl=1h"}[source], "7")
						if ttl := map[string]string{"key": "1h", "never": "never"}[source]; ttl != "" {
							send("POST", "/expire"+key, `{"ttl": "`+ttl+`"}`)
						}
					}
					deleteValue := func() string {
						switch got := send("GET", "/kv"+key, "").Header(); way {
						case "context":
							header.Set("X-Starling-Context", got.Get("X-Starling-Context"))
						case "condition":
							header.Set("If-Match", got.Get("ETag"))
							if !strings.Contains(mode, "home") {
								header.Set("X-Starling-Context", got.Get("X-Starling-Context"))
							}
						}
						w := send(d.method, d.path, d.body)
						if holds := w.Header().Get("X-Starling-Holds"); holds != "" && strings.Contains(w.Header().Get("X-Starling-Advice"), "items=true") {
							return holds
						}
						return w.Body.String()
					}
					readExpiry := func() string { return send("GET", "/expire"+key, "").Body.String() }
					hasDefault := source == "bucket" || source == "never"
					send("PUT", "/buckets/carts", "{"+mode+map[bool]string{true: `, "ttl": "1h"`}[hasDefault]+"}")

					putValue()
					send("POST", "/set"+key, `{"add": ["milk"]}`)
					send("POST", "/hash"+key, `{"set": {"a": "b"}}`)
					want := readExpiry()
					if got := deleteValue(); !strings.Contains(got, d.report) {
						t.Errorf("the response reports %q, want %q", got, d.report)
					}
					send("DELETE", "/hash"+key, "")
					send("POST", "/set"+key, `{"add": ["tea"]}`)
					if got := readExpiry(); got != want {
						t.Errorf("the set has the expiry %s, want %s", got, want)
					}

					send("DELETE", "/kv"+key+"?items=true", "")
					putValue()
					if got := deleteValue(); strings.Contains(got, "set") {
						t.Errorf("the delete of a plain value reports %q", got)
					}
					send("PUT", "/buckets/carts", `{"ttl": "100h"}`)
					send("POST", "/set"+key, `{"add": ["milk"]}`)
					var got struct {
						Expires time.Time `json:"expires"`
					}
					if err := json.Unmarshal([]byte(readExpiry()), &got); err != nil || time.Until(got.Expires) < 50*time.Hour {
						t.Errorf("a new key expires at %v, want the bucket's TTL: %v", got.Expires, err)
					}
				})
			}
		}
	}
}

// Increments can outlast a delete of their initial value. That value's TTL must not pass to the key, whose later items it would end.
func TestDeletedValueLeavesNoTTL(t *testing.T) {
	for _, mode := range []string{`"policy": "siblings"`, `"policy": "lww"`, `"home": true`} {
		for _, defaultTTL := range []string{"", `, "ttl": "100h"`} {
			c := clienttest.New(t)
			send := func(method, path, body, context string) *httptest.ResponseRecorder {
				w, r := httptest.NewRecorder(), httptest.NewRequestWithContext(t.Context(), method, "/v1"+path, strings.NewReader(body))
				if context != "" {
					r.Header.Set("X-Starling-Context", context)
				}
				if c.ServeHTTP(w, r); w.Code >= 300 {
					t.Fatalf("%s %s: %d %s", method, path, w.Code, w.Body)
				}
				return w
			}
			send("PUT", "/buckets/carts", "{"+mode+defaultTTL+"}", "")
			context := send("PUT", "/kv/carts/ida?ttl=1h", "10", "").Header().Get("X-Starling-Context")
			send("POST", "/counter/carts/ida", `{"add": 1}`, "")
			send("DELETE", "/kv/carts/ida", "", context)
			for _, holder := range []string{"counter", "set"} {
				var got struct {
					Expires time.Time `json:"expires"`
				}
				err := json.Unmarshal(send("GET", "/expire/carts/ida", "", "").Body.Bytes(), &got)
				if err != nil || got.Expires.IsZero() != (defaultTTL == "") || (defaultTTL != "" && time.Until(got.Expires) < 50*time.Hour) {
					t.Errorf("%s%s: the %s expires at %v, want only the bucket's TTL: %v", mode, defaultTTL, holder, got.Expires, err)
				}
				send("POST", "/set/carts/ida", `{"add": ["tea"]}`, "")
			}
		}
	}
}
