package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"go.uber.org/zap"
	"pgregory.net/rapid"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node"
)

// exportNode is a real node, with clients for the Redis databases 8 (the source) and 9 (the target).
type exportNode struct {
	t        *testing.T
	url      string
	http     *http.Client
	from, to *redis.Client
}

func startExportNode(t *testing.T) *exportNode {
	t.Helper()
	const anyPort = "127.0.0.1:0"
	started, err := node.Start(t.Context(), node.Config{
		Name: "n1", Dir: t.TempDir(), Listen: anyPort, Admin: anyPort, Peer: anyPort, Gossip: anyPort, Redis: node.RedisSettings{Listen: anyPort},
		Secrets: secret.Set{bytes.Repeat([]byte{7}, 32)}, Bootstrap: true, Expect: 1, Partitions: 16, MinFree: 1 << 20, Async: true,
	}, zap.NewNop())
	if err != nil {
		t.Fatal(err)
	}
	connect := func(db int) *redis.Client {
		return redis.NewClient(&redis.Options{Addr: started.RedisAddress(), DB: db, Protocol: 2, ReadTimeout: time.Minute})
	}
	n := &exportNode{t: t, url: started.AdminURL(), http: &http.Client{Transport: &http.Transport{DisableCompression: true}}}
	n.from, n.to = connect(8), connect(9)
	t.Cleanup(func() {
		n.from.Close()
		n.to.Close()
		n.http.CloseIdleConnections()
		started.Close()
	})
	for began := time.Now(); n.from.Del(t.Context(), "ready").Err() != nil; <-time.After(20 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			t.Fatal("the node did not become ready")
		}
	}
	return n
}

func (n *exportNode) run(stdin string, args ...string) result {
	return starling(n.t, stdin, append(args, "--endpoint", n.url)...)
}

func (n *exportNode) mustRun(t rapid.TB, stdin string, args ...string) string {
	r := n.run(stdin, args...)
	if r.code != 0 {
		t.Fatalf("%v: exit %d, %s", args, r.code, r.err)
	}
	return r.out
}

func (n *exportNode) request(t rapid.TB, method, path, body string, headers ...string) (*http.Response, string) {
	req, err := http.NewRequest(method, n.url+"/v1"+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	for pair := range slices.Chunk(append(headers, "Accept", "application/json"), 2) {
		req.Header.Set(pair[0], pair[1])
	}
	response, err := n.http.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode >= 400 && response.StatusCode != http.StatusNotFound {
		t.Fatalf("%s %s: %s, %v", method, path, text, err)
	}
	return response, string(text)
}

// readOverHTTP returns everything that HTTP clients can read from a key, except versions and write times.
func (n *exportNode) readOverHTTP(t rapid.TB, bucket, key string) (all []string) {
	path := bucket + "/" + client.Escape(key)
	response, body := n.request(t, "GET", "/kv/"+path, "") //nolint:bodyclose // request has closed it
	switch response.StatusCode {
	case http.StatusOK:
		h := response.Header
		all = append(all, body, h.Get("Content-Type"), h.Get("Content-Encoding"), h.Get("X-Starling-Meta-Author"), h.Get("X-Starling-Expires"))
	case http.StatusMultipleChoices:
		var got struct {
			Siblings []map[string]any `json:"siblings"`
		}
		if err := json.Unmarshal([]byte(body), &got); err != nil {
			t.Fatal(err)
		}
		for _, s := range got.Siblings {
			all = append(all, fmt.Sprint(s["value"], s["content_type"], s["content_encoding"], s["meta"], s["expires"] != nil))
		}
		slices.Sort(all)
	}
	routes := []string{"/set/", "/hash/", "/zset/", "/expire/"}
	if response.StatusCode == http.StatusMultipleChoices { // the expiry of a sibling is restored as a duration, so it may shift a little
		routes = routes[:3]
	}
	for _, route := range routes {
		if response, body := n.request(t, "GET", route+path, ""); response.StatusCode == http.StatusOK { //nolint:bodyclose // as above
			all = append(all, route+body)
		}
	}
	return all
}

var exportText = rapid.OneOf(
	rapid.SampledFrom([]string{"a", "b", "base64:a", "<\u2028\n\"", "\xff\x00", strings.Repeat("long", 600)}), rapid.StringN(1, 4, -1),
	rapid.Map(rapid.SliceOfN(rapid.Byte(), 1, 4), func(b []byte) string { return string(b) }),
)

func (n *exportNode) writeOverHTTP(t *rapid.T, bucket, key string) {
	path, text := bucket+"/"+client.Escape(key), exportText.Draw(t, "text")
	name, score := jsontext.Name(text).JSON(), rapid.Float64Range(-1e15, 1e15).Draw(t, "score")
	post := func(route, field string, v any) {
		body, err := json.Marshal(map[string]any{field: v})
		if err != nil {
			t.Fatal(err)
		}
		n.request(t, "POST", route+path, string(body)) //nolint:bodyclose // request has closed it
	}
	switch rapid.IntRange(0, 6).Draw(t, "write") {
	case 0:
		n.request(t, "PUT", "/kv/"+path+"?ttl=1h", "") //nolint:bodyclose // as above
	case 1:
		//nolint:bodyclose // as above
		n.request(t, "PUT", "/kv/"+path, text, "Content-Type", "a/b", "Content-Encoding", "br", "X-Starling-Meta-Author", "Zo\xeb")
	case 2:
		post("/set/", "add", []jsontext.Text{jsontext.Text(text)})
	case 3:
		post("/hash/", "set", map[string]jsontext.Text{name: jsontext.Text(text)})
	case 4:
		post("/zset/", "add", map[string]float64{name: score})
	case 5:
		post("/expire/", "ttl", rapid.SampledFrom([]string{"2h", "never"}).Draw(t, "ttl"))
	default:
		path = bucket + "/counter"
		post("/counter/", "add", score)
	}
}

func (n *exportNode) checkHTTPRoundTrip(t *rapid.T, from, to string) {
	properties := rapid.SampledFrom([]string{`{}`, `{"policy":"lww"}`, `{"home":true}`, `{"policy":"lww","ttl":"9h"}`}).Draw(t, "bucket")
	n.request(t, "PUT", "/buckets/"+from, properties) //nolint:bodyclose // request has closed it
	keys := []string{"\xff/" + rapid.StringN(0, 3, -1).Draw(t, "key"), "plain", "counter"}
	for range rapid.IntRange(0, 8).Draw(t, "writes") {
		n.writeOverHTTP(t, from, keys[rapid.IntRange(0, 1).Draw(t, "which")])
	}
	file := n.mustRun(t, "", "export", from)
	for range rapid.IntRange(1, 2).Draw(t, "imports") {
		n.mustRun(t, file, "import", "-", "--bucket", to, "--non-atomic")
	}
	for _, key := range keys {
		if want, got := n.readOverHTTP(t, from, key), n.readOverHTTP(t, to, key); !slices.Equal(got, want) {
			t.Fatalf("%q: %q, want %q\n%s", key, got, want, file)
		}
	}
}

func (n *exportNode) compareRedis(t rapid.TB, commands ...[]any) {
	for _, command := range commands {
		want, wantErr := n.from.Do(n.t.Context(), command...).Result()
		got, err := n.to.Do(n.t.Context(), command...).Result()
		if all, ok := want.([]any); ok && command[0] == "XINFO" && err == nil { // the numbers of chunks may differ
			want, got = slices.Delete(all, 2, 6), slices.Delete(got.([]any), 2, 6) //nolint:errcheck,forcetypeassert // a panic fails the test
		}
		if a, b := fmt.Sprintf("%q %v", got, err), fmt.Sprintf("%q %v", want, wantErr); a != b {
			t.Fatalf("%q: %.500s, want %.500s", command, a, b)
		}
	}
}

var redisReads = [][]any{
	{"DBSIZE"},
	{"GET", "text"},
	{"LRANGE", "list", 0, -1},
	{"PEXPIRETIME", "list"},
	{"SMEMBERS", "set"},
	{"HGETALL", "hash"},
	{"ZRANGE", "zset", 0, -1, "WITHSCORES"},
	{"XINFO", "STREAM", "stream", "FULL", "COUNT", 0},
	{"PEXPIRETIME", "stream"},
}

func (n *exportNode) checkRedisRoundTrip(t *rapid.T) {
	ctx := n.t.Context()
	n.from.FlushDB(ctx)
	n.to.FlushDB(ctx)
	for range rapid.IntRange(0, 20).Draw(t, "commands") {
		text, group := rapid.OneOf(exportText, rapid.Just("")).Draw(t, "text"), rapid.SampledFrom([]string{"", "g\xff"}).Draw(t, "group")
		id := fmt.Sprint("1-", rapid.IntRange(0, 3).Draw(t, "id"))
		n.from.Do(ctx, rapid.SampledFrom([][]any{ // some commands fail, which changes nothing
			{"XADD", "stream", "1-*", text, text, text, "again"},
			{"XGROUP", "CREATE", "stream", group, 0, "MKSTREAM"},
			{"XREADGROUP", "GROUP", group, text, "COUNT", 2, "STREAMS", "stream", ">"},
			{"XCLAIM", "stream", group, text, 0, id},
			{"XACK", "stream", group, id},
			{"XDEL", "stream", id},
			{"PEXPIREAT", "stream", 4102444800123},
			{"LPUSH", "list", text, "x"},
			{"RPOP", "list"},
			{"PEXPIREAT", "list", 4102444800123},
			{"APPEND", "text", text},
			{"SADD", "set", text},
			{"HINCRBY", "hash", text, 3},
			{"ZADD", "zset", "-inf", text, "inf", "top", 0.1, "tenth"},
		}).Draw(t, "command")...)
	}
	file := n.mustRun(t, "", "export", "redis-8~one")
	for range rapid.IntRange(1, 2).Draw(t, "imports") {
		n.mustRun(t, file, "import", "-", "--bucket", "redis-9~one")
	}
	n.compareRedis(t, redisReads...)
}

func TestExport(t *testing.T) {
	trials.SkipUnlessSlow(t)
	n := startExportNode(t)
	t.Run("HTTP clients read the same", func(t *testing.T) {
		round := 0
		rapid.Check(t, func(t *rapid.T) {
			round++
			n.checkHTTPRoundTrip(t, fmt.Sprint("from", round), fmt.Sprint("to", round))
		})
	})
	t.Run("Redis clients read the same", func(t *testing.T) { rapid.Check(t, n.checkRedisRoundTrip) })
	t.Run("large keys", n.testLargeKeys)
	t.Run("existing keys", n.testExistingKeys)
	t.Run("expiries of siblings", n.testSiblingExpiries)
	t.Run("counters", n.testImportedCounters)
	t.Run("rows", n.testRows)
	t.Run("invalid rows", n.testInvalidRows)
}

// testLargeKeys exceeds the limits of lines, pages and batches, and interrupts and repeats the import.
func (n *exportNode) testLargeKeys(t *testing.T) {
	if testing.Short() {
		t.Skip("writes of 1,000 items are too slow for -short")
	}
	ctx, writes := t.Context(), n.from.Pipeline()
	n.from.FlushDB(ctx)
	n.to.FlushDB(ctx)
	members := make([]any, 1100)
	for i := range members {
		members[i] = i
		writes.Do(ctx, "XADD", "stream", "*", "n", i)
	}
	for i := range 510 {
		writes.Set(ctx, fmt.Sprint("z", i), i, 0)
	}
	writes.SAdd(ctx, "set", members...)
	writes.RPush(ctx, "list", strings.Repeat("\xff", 3<<20), "b", "c")
	writes.Do(ctx, "XGROUP", "CREATE", "stream", "g", 0)
	writes.Do(ctx, "XREADGROUP", "GROUP", "g", "ann", "STREAMS", "stream", ">")
	if _, err := writes.Exec(ctx); err != nil {
		t.Fatal(err)
	}
	file := n.mustRun(t, "", "export", "redis-8~one")
	lines := strings.SplitAfter(file, "\n")
	r := n.run(strings.Join(lines[:4], ""), "import", "-", "--bucket", "redis-9~one", "--non-atomic")
	if !strings.Contains(r.err, "truncated after line 4") {
		t.Errorf("a truncated export: %+v", r)
	}
	n.mustRun(t, file, "import", "-", "--bucket", "redis-9~one", "--non-atomic")
	//nolint:bodyclose // it is closed
	n.request(t, "POST", "/import/redis-9~one?non_atomic=true", strings.Join(lines[2:3], "")+strings.Join(lines[6:9], ""))
	n.compareRedis(t, append(redisReads, []any{"GET", "z99"})...)

	var page struct {
		Next string `json:"next"`
	}
	if _, body := n.request(t, "GET", "/export/redis-8~one", ""); json.Unmarshal([]byte(body), &page) != nil { //nolint:bodyclose // as above
		t.Fatalf("%.100s", body)
	}
	n.from.LPop(ctx, "list")
	_, err := base.Open(ctx, "GET", n.url+"/v1/export/redis-8~one?after="+page.Next)
	if err == nil || !strings.Contains(err.Error(), "the list changed") {
		t.Errorf("a list that changes between two pages: %v", err)
	}
}

func (n *exportNode) testExistingKeys(t *testing.T) {
	path := filepath.Join(t.TempDir(), "old.jsonl")
	importLines := func(lines ...string) result {
		text := `{"type":"header","format":"starling-export","version":1,"bucket":"old","properties":{"ttl":"1h"}}` + "\n\n" +
			strings.Join(lines, "\n\n") + "\n" + `{"type":"end"}`
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return n.run("", "import", path)
	}
	n.mustRun(t, "", "bucket", "set", "old", "--policy", "lww")
	n.request(t, "PUT", "/kv/old/other", "tea") //nolint:bodyclose // request has closed it
	n.mustRun(t, "", "set", "add", "old/k", "egg")
	before := n.mustRun(t, "", "export", "old")
	const milk = `{"key":"k","type":"value","values":[{"data":"milk"}]}`
	for line, want := range map[string]string{
		`{"key":"b","type":"value","values":[{"data":"1"},{"data":"2"}]}`: "line 5: the key has siblings",
		`{"key":"b","type":"list","list":{"elements":["a"]}}`:             "line 5: lists and streams need a linearizable bucket",
		`{"key":"b","colour":"red"}`:                                      `nothing was imported: line 5: unknown field "colour"`,
	} {
		if r := importLines(milk, line); r.code != base.ExitUsage || !strings.Contains(r.err, want) {
			t.Errorf("%s: %+v", line, r)
		}
	}
	if after := n.mustRun(t, "", "export", "old"); after != before {
		t.Errorf("a refused import changed the bucket:\n%s", after)
	}
	r := importLines(milk, `{"key":"gone","type":"set","expires":"2020-01-01T00:00:00Z","members":["a"]}`)
	if want := "bucket old already exists, and keeps its properties\nkeys imported into old: 1, expired: 1\n"; r.out != want {
		t.Errorf("%+v", r)
	}
	const want = `{"type":"header","format":"starling-export","version":1,"bucket":"old","properties":{"policy":"lww"}}` + "\n" + milk + "\n" +
		`{"key":"other","type":"value","values":[{"data":"tea"}]}` + "\n" + `{"type":"end","lines":2}` + "\n"
	if got := n.mustRun(t, "", "export", "old"); got != want {
		t.Errorf("after the import:\n%s", got)
	}
	for _, flag := range []string{"--keep", "--parallel=4"} {
		if r := n.run("", "import", path, flag); r.code != base.ExitUsage || !strings.Contains(r.err, "do not apply to an export") {
			t.Errorf("%s: %+v", flag, r)
		}
	}
	if r := n.run("", "export", "missing"); r.code != base.ExitNotFound || r.out != "" {
		t.Errorf("a missing bucket: %+v", r)
	}
}

// With key and type, /export/ returns only those lines of that key, one in each page.
func TestExportOneKey(t *testing.T) {
	n := startExportNode(t)
	const key, path = "s\xff", "/export/redis-8~one?key=s%FF"
	_, err := n.from.Pipelined(t.Context(), func(p redis.Pipeliner) error {
		for i := range 1001 { // one more than a line holds
			p.Do(t.Context(), "XADD", key, fmt.Sprintf("%d-0", i+1), "n", i)
		}
		p.Do(t.Context(), "XGROUP", "CREATE", key, "a", "0")
		p.Do(t.Context(), "XGROUP", "CREATE", key, "b", "0")
		p.Do(t.Context(), "XADD", "t", "1-0", "n", "another key")
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	for lineType, want := range map[string][]int{"stream": {1, 1}, "group": {1, 1}, "list": {0}, "value": {0}} {
		var got []int // the number of lines in each page
		for after, more := "", true; more; more = after != "" {
			var page struct {
				Lines []struct {
					Key  jsontext.Text `json:"key"`
					Type string        `json:"type"`
				} `json:"lines"`
				Next string `json:"next"`
			}
			_, body := n.request(t, "GET", path+"&type="+lineType+"&after="+after, "") //nolint:bodyclose // request has closed it
			if err := json.Unmarshal([]byte(body), &page); err != nil {
				t.Fatal(err)
			}
			for _, line := range page.Lines {
				if line.Key != key || line.Type != lineType {
					t.Errorf("type=%s returned the line %+v", lineType, line)
				}
			}
			got, after = append(got, len(page.Lines)), page.Next
		}
		if !slices.Equal(got, want) {
			t.Errorf("type=%s: the pages have %v lines, want %v", lineType, got, want)
		}
	}
	for _, query := range []string{"key=t", "type=list", "key=&type=list", "key=t&type=queue"} {
		response, err := n.http.Get(n.url + "/v1/export/redis-8~one?" + query)
		if err != nil {
			t.Fatal(err)
		}
		if response.Body.Close(); response.StatusCode != http.StatusBadRequest {
			t.Errorf("%s: status %d, want 400", query, response.StatusCode)
		}
	}
}

// reimport imports lines into a new bucket with the given properties, and returns the lines of its export.
func (n *exportNode) reimport(t *testing.T, bucket, properties, lines string) string {
	t.Helper()
	header := fmt.Sprintf(`{"type":"header","format":"starling-export","version":1,"bucket":%q,"properties":%s}`, bucket, properties)
	n.mustRun(t, header+"\n"+lines+`{"type":"end"}`, "import", "-", "--non-atomic")
	exported := strings.SplitAfter(n.mustRun(t, "", "export", bucket), "\n")
	return strings.Join(exported[1:len(exported)-2], "")
}

func (n *exportNode) testSiblingExpiries(t *testing.T) {
	// These siblings keep different expiries, which may shift a little, so only their days are compared.
	mixed := strings.ReplaceAll(`{"key":"a","type":"value","values":[{"data":"1"},{"data":"2",EXPIRES},{"data":"3"}]}
{"key":"b","type":"value","values":[{"data":"1",EXPIRES},{"data":"2"}]}
{"key":"b","type":"set","part":1,"members":["a"]}
{"key":"c","type":"value","values":[{"data":"1"},{"data":"2",EXPIRES}]}
{"key":"c","type":"set","part":1,"members":["a"]}
{"key":"d","type":"value","values":[{"data":"1",EXPIRES},{"data":"2","expires":"DAYT12:30:00Z"}]}
{"key":"d","type":"set","part":1,"expires":"DAYT12:30:00Z","members":["a"]}
`, "EXPIRES", `"expires":"DAYT12:00:00Z"`)
	mixed = strings.ReplaceAll(mixed, "DAY", time.Now().AddDate(0, 1, 0).Format(time.DateOnly))
	timeOfDay := regexp.MustCompile(`T[0-9:.]+Z`)
	const shared = `{"key":"a","type":"value","values":[{"data":"1","expires":"2500-01-01T00:00:00.123Z"},` +
		`{"data":"2","expires":"2500-01-01T00:00:00.123Z"}]}` + "\n"
	for i, properties := range []string{`{}`, `{"ttl":"1h"}`, `{"ttl":"1h","home":true,"policy":"siblings"}`} {
		// Release 0.8 gave the set of key c the TTL of its newest value. An expiry of the key would remove the other value too.
		old := strings.Replace(mixed, `"c","type":"set",`, `"c","type":"set","expires":"2500-01-01T00:00:00Z",`, 1)
		got := n.reimport(t, fmt.Sprint("mixed", i), properties, old)
		if timeOfDay.ReplaceAllString(got, "") != timeOfDay.ReplaceAllString(mixed, "") {
			t.Errorf("%s:\n%swant\n%s", properties, got, mixed)
		}
		if got := n.reimport(t, fmt.Sprint("shared", i), properties, shared); got != shared {
			t.Errorf("%s:\n%swant\n%s", properties, got, shared)
		}
	}
}

// testImportedCounters increments a counter that has a sibling, and one that must not get the default TTL.
func (n *exportNode) testImportedCounters(t *testing.T) {
	const total = `{"data":"%d","content_type":"text/plain; charset=utf-8"}`
	for i, c := range []struct{ properties, values string }{
		{`{"policy":"siblings"}`, `{"data":"80"},` + total}, {`{"policy":"lww","ttl":"1h"}`, total}, {`{"home":true}`, total},
	} {
		bucket, line := fmt.Sprint("counters", i), `{"key":"k","type":"value","values":[`+c.values+"]}\n"
		n.reimport(t, bucket, c.properties, fmt.Sprintf(line, 7))
		var clients sync.WaitGroup
		for range 4 {
			clients.Go(func() {
				response, err := n.http.Post(n.url+"/v1/counter/"+bucket+"/k", "application/json", strings.NewReader(`{"add":1}`))
				if err != nil {
					t.Error(err)
					return
				}
				response.Body.Close()
			})
		}
		clients.Wait()
		if got, want := n.mustRun(t, "", "export", bucket), fmt.Sprintf(line, 11); !strings.Contains(got, want) {
			t.Errorf("%s:\n%swant\n%s", c.properties, got, want)
		}
	}
}
