//go:build e2e

package promises

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// The memory that a node budgets for HTTP request bodies and for Redis clients, in megabytes.
const (
	httpMemory  = 48 << 20 / 1e6
	redisMemory = 64 << 20 / 1e6
)

// oversizedRequest is a raw request, with the prefix that the node's reply must have.
type oversizedRequest struct{ name, sent, replyPrefix string }

func httpRequest(line, body string, fields ...string) string {
	return fmt.Sprintf("%s HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n%s\r\n%s", line, len(body), strings.Join(fields, ""), body)
}

func jsonList(field, element string, n int) string {
	return `{"` + field + `": [` + strings.Repeat(element+",", n-1) + element + "]}"
}

// gzipBomb returns gzip data that decompresses to 256 MiB.
func gzipBomb() string {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, _ = w.Write(make([]byte, 1<<20))
	_ = w.Close()
	return strings.Repeat(b.String(), 256)
}

func oversizedHTTP() []oversizedRequest {
	const put, gzipped = "PUT /v1/kv/b/k", "Content-Encoding: gzip\r\n"
	context := func(n int) string { return "X-Starling-Context: AQ" + strings.Repeat("_", n) + "\r\n" }
	return []oversizedRequest{
		{"a batch of 1,001", httpRequest("POST /v1/batch", jsonList("requests", `{"get":"b/k"}`, 1001)), "HTTP/1.1 400"},
		{"a batch of a million", httpRequest("POST /v1/batch", jsonList("requests", "0", 1_500_000)), "HTTP/1.1 400"},
		{"a batch of 30 MB", httpRequest("POST /v1/batch", jsonList("requests", `{"get":"b/k"}`, 2_000_000)), "HTTP/1.1 413"},
		{"a batch that reads 4 GB", httpRequest("POST /v1/batch", jsonList("requests", `{"get":"b/large"}`, 1000)), "HTTP/1.1 200"},
		{"a million members", httpRequest("POST /v1/set/b/s", jsonList("add", `""`, 1_000_000)), "HTTP/1.1 400"},
		{"nested JSON", httpRequest("POST /v1/batch", `{"requests":`+strings.Repeat("[", 3<<20)), "HTTP/1.1 400"},
		{"a number of a million digits", httpRequest("POST /v1/counter/b/n", `{"add": `+strings.Repeat("9", 1<<20)+"}"), "HTTP/1.1 400"},
		{"a context of 90 KB", httpRequest(put, "v", context(90_000)), "HTTP/1.1 400"},
		{"a context of 10 MB", httpRequest(put, "v", context(10<<20)), "HTTP/1.1 431"},
		{"4,000 entity tags", httpRequest(put, "v", "If-Match: "+strings.Repeat(`"0123456789abcdef",`, 4000)+"\r\n"), "HTTP/1.1 400"},
		{"a Content-Length of 1 TB", put + " HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000000000\r\n\r\nv", "HTTP/1.1 413"},
		{
			"an endless chunked body", put + " HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n" +
				strings.Repeat("10000\r\n"+strings.Repeat("v", 1<<16)+"\r\n", 1000), "HTTP/1.1 413",
		},
		{"a compressed batch", httpRequest("POST /v1/batch", gzipBomb(), gzipped), "HTTP/1.1 400"},
		{"a compressed value, which is stored as it is", httpRequest(put, gzipBomb(), gzipped), "HTTP/1.1 204"},
	}
}

func oversizedRedis() []oversizedRequest {
	return []oversizedRequest{
		{"two billion arguments", "*2147483647\r\n", "-ERR"},
		{"an argument of 2 GB", "*1\r\n$2147483647\r\n", "-ERR"},
		{"an MGET of 4 GB", "MGET" + strings.Repeat(" large", 1000) + "\r\n", "-"},
		{"a SETRANGE at 512 MB", "SETRANGE k 536870000 v\r\n", "-ERR"},
		{"a SETBIT at 512 MB", "SETBIT k 4294967295 1\r\n", "-ERR"},
		{"a billion random members", "SRANDMEMBER set -1000000000\r\n", "-ERR"},
		{"a field of 400 KB, 1,000 times", "HMGET hash" + strings.Repeat(" f", 1000) + "\r\n", "-"},
		{"random fields of 400 MB", "HRANDFIELD hash -1000 WITHVALUES\r\n", "-"},
		{"a script that builds a 2 GB string", `EVAL "return string.rep('x', 2e9)" 0` + "\r\n", "-"},
	}
}

// sendAndReadLine sends a request, and returns the first line of the reply and the time since it began to
// send. It reads while it sends, because a node may reject a request before it has received all of it.
func sendAndReadLine(c net.Conn, sent string) (line string, took time.Duration) {
	var sending sync.WaitGroup
	defer sending.Wait()
	defer c.Close()
	request := []byte(sent) // convert now, so that copying up to 65 MB is not included in the measured time
	start := time.Now()
	sending.Go(func() { _, _ = c.Write(request) })
	line, err := bufio.NewReader(c).ReadString('\n')
	if err != nil {
		line = err.Error()
	}
	return strings.TrimSpace(line), time.Since(start)
}

func redisCommand(args ...string) string {
	text := fmt.Appendf(nil, "*%d\r\n", len(args))
	for _, a := range args {
		text = fmt.Appendf(text, "$%d\r\n%s\r\n", len(a), a)
	}
	return string(text)
}

// TestOversized sends oversized requests to a freshly started node, and measures the node's memory and the
// time until it replies. The -size flag sets how often each request is sent.
func TestOversized(t *testing.T) {
	n := startNodes(newCluster(t, 1))[0]
	large := strings.Repeat("x", 4<<20)
	n.mustSend(http.StatusNoContent, http.MethodPut, "/v1/kv/b/large", large)
	for _, command := range [][]string{{"SET", "large", large}, {"SADD", "set", "a"}, {"HSET", "hash", "f", large[:400_000]}} {
		if line, _ := sendAndReadLine(dial(t, "tcp", n.Redis), redisCommand(command...)); line != "+OK" && line != ":1" {
			t.Fatalf("broken: %s: %s", command[0], line)
		}
	}
	for _, port := range []struct {
		name, address string
		memory        float64
		requests      []oversizedRequest
	}{{"HTTP", n.Listen, httpMemory, oversizedHTTP()}, {"Redis", n.Redis, redisMemory, oversizedRedis()}} {
		var most float64
		var slowest time.Duration
		for _, r := range port.requests {
			grown, took := n.measureRejection(port.address, r)
			t.Logf("%s: +%.0f MB, %v", r.name, grown, took)
			most = max(most, grown)
			checkGoalf(t, grown <= 2*port.memory, "%s took %.0f MB", r.name, grown)
			if !strings.HasPrefix(r.replyPrefix, "HTTP/1.1 2") {
				slowest = max(slowest, took)
				checkGoalf(t, took <= 50*time.Millisecond, "%s was rejected after %d ms", r.name, took.Milliseconds())
			}
		}
		t.Logf("figure: %d %s requests: at most +%.0f MB with a budget of %.0f, the slowest rejected after %d ms",
			len(port.requests), port.name, most, port.memory, slowest.Milliseconds())
	}
}

// measureRejection restarts the node and sends it the request r as often as the -size flag says. It returns
// the largest growth of memory in megabytes, and the median time until the reply.
func (n *node) measureRejection(address string, r oversizedRequest) (grown float64, took time.Duration) {
	n.T.Helper()
	n.Restart() // so that this request cannot reuse memory that the previous one allocated
	times := make([]time.Duration, *size)
	for i := range times {
		var line string
		peak := n.measureMemoryGrowth(func() { line, times[i] = sendAndReadLine(dial(n.T, "tcp", address), r.sent) })
		if grown = max(grown, peak); !strings.HasPrefix(line, r.replyPrefix) {
			n.T.Errorf("broken: %s got the reply %.200q, want %s", r.name, line, r.replyPrefix)
		}
	}
	slices.Sort(times)
	return grown, times[len(times)/2]
}
