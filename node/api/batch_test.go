package api

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// Each request of a batch gets the status that it would have on its own, and the results keep the order of
// the requests.
func TestBatch(t *testing.T) {
	store := &fakeKV{get: func(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
		switch g.Key.Name {
		case "none":
			return coordinator.GetResult{Deleted: true, Token: newToken(7, 10)}, nil
		case "many":
			return readResult(newValue(1, "milk"), newValue(2, "tea\xff")), nil
		case "down":
			return coordinator.GetResult{}, &kv.Error{Code: kv.CodeQuorumUnreached, Message: "too few"}
		}
		return readResult(newValue(1, "milk")), nil
	}}
	n := startServer(t, store)
	a := n.do("POST", "/batch?w=all&r=1", `{"requests": [
		{"put": "carts/ann", "value": "milk", "ttl": "30m", "content_type": "text/plain"},
		{"put": "carts/%ff", "value": {"base64": "/w=="}},
		{"get": "carts/ann"}, {"get": "carts/none"}, {"get": "carts/many"}, {"get": "carts/down"},
		{"delete": "carts/ann"}, {"delete": "carts/ann", "overwrite": true},
		{"get": "carts/ann", "put": "carts/ann"}, {"get": "carts"}, {"get": "carts/ann", "ttl": 5}, {"put": "carts/ann"},
		{"get": "carts/ann", "context": "x"}, {"put": "carts/ann", "value": "x", "write_id": "x"}, {"gte": "carts/ann"},
		{"put": "carts/ann", "value": "x", "content_type": "text/plain\r\n"},
		{"put": "carts/ann", "value": "x", "content_type": "`+strings.Repeat("a", 1025)+`"}
	]}`)
	var out struct {
		Answers []struct {
			Status int `json:"status"`
			Values []struct {
				Data json.RawMessage `json:"data"`
			} `json:"values"`
			Context string    `json:"context"`
			Error   *kv.Error `json:"error"`
		} `json:"answers"`
	}
	if err := json.Unmarshal([]byte(a.body), &out); err != nil || a.status != 200 {
		t.Fatalf("%d %s, %v", a.status, a.body, err)
	}
	statuses := make([]int, 0, len(out.Answers))
	for _, a := range out.Answers {
		statuses = append(statuses, a.Status)
	}
	if want := []int{204, 204, 200, 404, 300, 503, 428, 204, 400, 400, 400, 400, 400, 400, 400, 400, 400}; !slices.Equal(statuses, want) {
		t.Errorf("statuses %v, want %v\n%s", statuses, want, a.body)
	}
	if got := out.Answers[2]; fmt.Sprintf("%s", got.Values) != `[{"milk"}]` || got.Context == "" {
		t.Errorf("%+v", got)
	}
	if got := fmt.Sprintf("%s", out.Answers[4].Values); got != `[{"milk"} {{"base64":"dGVh/w=="}}]` {
		t.Error(got)
	}
	if e := out.Answers[3]; e.Context == "" || e.Error.Code != kv.CodeNotFound || e.Error.Outcome != "" {
		t.Errorf("%+v", e)
	}
	for _, i := range []int{6, 11, 13} {
		if e := out.Answers[i].Error; e.Outcome != kv.NotApplied {
			t.Errorf("refused request %d has the outcome %q, want not_applied", i, e.Outcome)
		}
	}
	for _, p := range store.puts {
		if p.W != coordinator.All {
			t.Errorf("%v was written with w=%v", p.Key, p.W)
		}
	}
}

// A write in a batch reports the same sibling count as it would outside a batch: 0 if the key has only the
// value just written.
func TestBatchCountsSiblings(t *testing.T) {
	store := &fakeKV{put: func(_ context.Context, p coordinator.Put) (coordinator.PutResult, error) {
		return coordinator.PutResult{Siblings: int(p.Key.Name[0] - '0')}, nil
	}}
	n := startServer(t, store)
	for _, write := range []struct{ method, field, want string }{
		{"PUT", `"put": "carts/%d", "value": "tea"`, "0 0 2"}, {"DELETE", `"delete": "carts/%d", "overwrite": true`, "0 1 2"},
	} {
		alone, batched := make([]string, 0, 3), make([]string, 0, 3)
		for k := range 3 {
			a := n.do(write.method, fmt.Sprintf("/kv/carts/%d?overwrite=true", k), "")
			alone = append(alone, cmp.Or(a.Header.Get(schema.HeaderSiblings), "0"))
			a = n.do("POST", "/batch", `{"requests": [{`+fmt.Sprintf(write.field, k)+`}]}`)
			var out struct {
				Answers []batchEntry `json:"answers"`
			}
			if err := json.Unmarshal([]byte(a.body), &out); err != nil || len(out.Answers) != 1 {
				t.Fatalf("%d %s, %v", a.status, a.body, err)
			}
			batched = append(batched, strconv.Itoa(out.Answers[0].Count))
		}
		if got := strings.Join(batched, " "); got != write.want || got != strings.Join(alone, " ") {
			t.Errorf("%s: as single requests %v, in a batch %v, want %s", write.method, alone, batched, write.want)
		}
	}
}

func TestBatchRefused(t *testing.T) {
	n := startServer(t, new(fakeKV))
	for body, want := range map[string]string{
		`{}`: "1 to 1000 requests",
		`{"requests": [` + strings.Repeat(`{"get": "a/b"},`, 1000) + `{"get": "a/b"}]}`: "not 1001",
		`{"ops": []}`:      "unknown field",
		`{"requests": {}}`: "cannot be of type object",
		`[]`:               "the body cannot be of type array",
		``:                 "the body is empty",
	} {
		if a := n.do("POST", "/batch", body); a.status != 400 || !strings.Contains(a.body, want) {
			t.Errorf("%.30s: %d %s", body, a.status, a.body)
		}
	}
	if a := n.do("GET", "/batch", ""); a.status != 405 {
		t.Errorf("GET: %d", a.status)
	}
}

// A small batch request can ask for the same large value a thousand times. The node must refuse the reads as
// soon as they exceed its memory budget, not after it has collected gigabytes.
func TestBatchReadsAreBounded(t *testing.T) {
	const size, budget = 1 << 20, 16 << 20
	for name, data := range map[string]string{"plain": strings.Repeat("x", size), "escaped": strings.Repeat("\x01", size)} {
		value := newValue(1, data)
		n := startServer(t, &fakeKV{get: func(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
			large := readResult(value)
			if g.Memory == nil {
				return large, nil
			}
			return large, g.Memory.Reserve(size)
		}}, withLimits(httpd.Limits{HeldBytes: budget}))
		a := n.do("POST", "/batch", `{"requests": [`+strings.Repeat(`{"get": "a/b"},`, 40)+`{"put": "a/b", "value": "v"}]}`)
		var out struct {
			Answers []struct {
				batchEntry

				Values []struct {
					Data string `json:"data"`
				} `json:"values"`
			} `json:"answers"`
		}
		if err := json.Unmarshal([]byte(a.body), &out); err != nil || len(out.Answers) != 41 || len(a.body) > budget+size {
			t.Fatalf("%s: status %d, %d results in %d bytes, %v", name, a.status, len(out.Answers), len(a.body), err)
		}
		served := 0
		for _, read := range out.Answers[:40] {
			if read.Status == 200 && read.Values[0].Data == data {
				served++
			} else if read.Status != 503 || !strings.Contains(read.Error.Message, "another batch") {
				t.Errorf("%s: a read got %d %v", name, read.Status, read.Error)
			}
		}
		if served == 0 || out.Answers[40].Status != 204 {
			t.Errorf("%s: %d reads were served, the write got %d", name, served, out.Answers[40].Status)
		}
	}
}

// A body with too many JSON elements is refused before decoding, which would take a hundred times the memory
// of the body.
func TestManyElementsAreNotDecoded(t *testing.T) {
	n := startServer(t, new(fakeKV))
	many := strings.Repeat(`"",`, 1_000_000) + `""]}`
	for path, body := range map[string]string{"/batch": `{"requests": [` + many, "/set/b/k": `{"add": [` + many} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		a := n.do("POST", path, body)
		runtime.ReadMemStats(&after)
		if used := after.TotalAlloc - before.TotalAlloc; a.status != 400 || used > 12*uint64(len(body)) {
			t.Errorf("%s: %d %.200s, after %d bytes were allocated", path, a.status, a.body, used)
		}
	}
	commas := `{"requests": [{"put": "a/b", "value": "\\\"` + strings.Repeat(",", 100_000) + `"}]}`
	if a := n.do("POST", "/batch", commas); a.status != 200 {
		t.Errorf("commas inside a string: %d %s", a.status, a.body)
	}
}

// batchEntry is one entry of the response to a batch, without its values.
type batchEntry struct {
	Status int       `json:"status"`
	Count  int       `json:"sibling_count"`
	Error  *kv.Error `json:"error"`
}
