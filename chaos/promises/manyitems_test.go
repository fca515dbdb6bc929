//go:build e2e

package promises

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// heapMiB is what the smallest default memory limit leaves beside a full record cache. The limit is soft, so a tenth more is allowed.
const heapMiB, heapTolerance = 224, 1.1

// A bulkRequest is a Redis command, or an HTTP method with a path and a body, in this notation:
//
//	<m%>  is repeated, with consecutive numbers in place of %
//	$N    is the number of repetitions
//	@     is a name that no earlier request has used
//
// The test lowers $N until the request is served, which must happen by the given number.
type bulkRequest struct {
	text   string
	served int
}

// The collections set, hash, zset, list and stream have largeItems, which a read can just return. Those whose names end in 2 have
// mediumItems, which a write can just copy.
const largeItems, mediumItems, manyKeys = 400_000, 40_000, 20_000

var bulkCounts = []int{1_000_000, 500_000, 250_000, 100_000, 48_000, 40_000, 30_000, 20_000, 10_000, 1000}

//nolint:dupword // a command may name a key twice
func listBulkRequests() (all []bulkRequest) {
	add := func(served int, texts ...string) {
		for _, text := range texts {
			all = append(all, bulkRequest{text, served})
		}
	}
	const loop = "for_i=1,$N_do_redis.call"
	// Many items in the arguments.
	add(mediumItems, "SADD @ <%>", "HSET @ <% v>", "HMSET @ <% v>", "ZADD @ <1 %>", "ZADD @ GT CH <1 %>", "SREM set <x%>", "HDEL hash <x%>",
		"ZREM zset <x%>", "EVAL "+loop+"('sadd',KEYS[1],i)_end 1 @", "MULTI ; SADD @ <%> ; SMEMBERS @ ; EXEC")
	add(500_000, "SMISMEMBER set <%>", "HMGET hash <%>", "ZMSCORE zset <%>", "RPUSH @ <%>", "LPUSH @ <%>", "RPUSH @ a ; RPUSHX @ <%>",
		"RPUSH @ a ; LPUSHX @ <%>", "PFADD @ <%>", "XADD @ * <% v>", "XDEL stream <9%-9>", "XACK stream g <9%-9>", "XCLAIM stream g c 0 <9%-9>")
	add(100_000, "EVAL return_#ARGV 0 <%>", "BITFIELD @ <GET u8 8>", "BITFIELD_RO @ <GET u8 8>", "SORT set2 LIMIT 0 1 <GET #>")
	// Many keys in the arguments.
	add(250_000, "MGET <k%>", "EXISTS <k%>", "TOUCH <k%>")
	add(manyKeys, "MSET <@% v>", "MSETNX <@% v>", "DEL <@%>", "UNLINK <@%>", "WATCH <k%>", "PFCOUNT <@%>", "PFMERGE @ <@%>", "BITOP OR @ <k%>",
		"SUNION <@%>", "SINTER <@%>", "SDIFF <@%>", "SINTERCARD $N <@%>", "SUNIONSTORE @ <@%>", "SINTERSTORE @ <@%>", "SDIFFSTORE @ <@%>",
		"ZUNION $N <@%>", "ZINTER $N <@%>", "ZDIFF $N <@%>", "ZINTERCARD $N <@%>", "ZUNIONSTORE @ $N <@%>", "ZINTERSTORE @ $N <@%>",
		"ZDIFFSTORE @ $N <@%>", "LMPOP $N <@%> LEFT", "ZMPOP $N <@%> MIN", "XREAD STREAMS <@%> <0>", "EVAL "+loop+"('set','@'..i,1)_end 0")
	add(10_000, "BLPOP <@%> 0.01", "BRPOP <@%> 0.01", "BZPOPMIN <@%> 0.01", "BZPOPMAX <@%> 0.01", "BLMPOP 0.01 $N <@%> LEFT",
		"BZMPOP 0.01 $N <@%> MIN")
	// Many items in the reply.
	add(1, "SMEMBERS set", "HGETALL hash", "HKEYS hash", "HVALS hash", "ZRANGE zset 0 -1 WITHSCORES", "ZREVRANGE zset 0 -1",
		"ZRANGEBYSCORE zset -inf +inf", "ZREVRANGEBYSCORE zset +inf -inf", "ZRANGEBYLEX zset - +", "ZREVRANGEBYLEX zset + -", "LRANGE list 0 -1",
		"LPOS list v COUNT 0", "SUNION set2 set2", "SINTER set set2", "SDIFF set2 set", "ZUNION 2 zset2 set2", "ZINTER 2 zset zset2",
		"ZDIFF 2 zset2 zset", "SORT_RO set2", "DUMP hash2", "XRANGE stream2 - +", "XREVRANGE stream2 + -", "XREAD STREAMS stream2 0",
		"XREADGROUP GROUP g c STREAMS stream2 >", "XPENDING stream2 g - + 1000000", "XAUTOCLAIM stream2 g d 0 0 COUNT 1000000", "KEYS k*",
		"SCAN 0 COUNT 1000000", "SSCAN set 0 COUNT 1000000", "HSCAN hash 0 COUNT 1000000", "ZSCAN zset 0 COUNT 1000000")
	add(250_000, "SRANDMEMBER set -$N", "HRANDFIELD hash -$N WITHVALUES", "ZRANDMEMBER zset -$N WITHSCORES")
	add(0, "SUNION set set2", "SDIFF set set2", "SINTER set set", "ZUNION 1 zset", "ZINTER 2 zset set", "ZDIFF 1 zset",
		"SORT_RO set", "SORT_RO list ALPHA",
		"SORT set BY k* GET k* ALPHA", "DUMP hash", "DUMP stream", "XRANGE stream - +", "XINFO STREAM stream FULL COUNT 0",
		"XREADGROUP GROUP g c STREAMS stream >", "MULTI ; SMEMBERS set ; HGETALL hash ; EXEC", "EVAL return_redis.call('hgetall',KEYS[1]) 1 hash")
	// Many stored items to copy or remove.
	add(1, "COPY hash2 @", "RENAME set2 @ ; RENAMENX @ set2", "COPY list @", "SUNIONSTORE @ set2", "ZUNIONSTORE @ 1 zset2",
		"ZRANGESTORE @ zset2 0 -1", "SORT set2 STORE @")
	add(0, "COPY hash @", "COPY stream @", "SUNIONSTORE @ set", "SINTERSTORE @ set", "SDIFFSTORE @ set", "ZUNIONSTORE @ 1 zset",
		"ZINTERSTORE @ 1 zset", "ZDIFFSTORE @ 1 zset", "ZRANGESTORE @ zset 0 -1", "SORT set STORE @")
	add(1000, `POST /batch {"requests":[<{"put":"b/%","value":"v"},>{"get":"b/k"}]}`, `POST /set/$B/@ {"add":[<"%",>"a"]}`,
		`POST /hash/$B/@ {"set":{<"%":"v",>"a":"v"}}`, `POST /zset/$B/@ {"add":{<"%":1,>"a":1}}`,
		`POST /batch {"atomic":true,"requests":[<{"put":"$B/@%","value":"v"},>{"delete":"$B/k"}]}`,
		`POST /import/$B {"key":"@","type":"set","members":[<"%",>"a"]}`, "GET /kv/$B?include=values&limit=$N", "GET /set/$B/set?limit=$N",
		"GET /hash/$B/hash?limit=$N", "GET /zset/$B/zset?by=score&limit=$N")
	add(100_000, `POST /import/$B?non_atomic=true {"key":"@","type":"set","members":[<"%",>"a"]}`,
		`POST /import/$B?non_atomic=true {"key":"@","type":"list","list":{"elements":[<"%",>"a"]}}`)
	add(1, "GET /export/$B?key=hash&type=hash", "GET /export/$B", "GET /watch/$B?prefix=k&wait=1ms")
	add(mediumItems, "SREM set <%>", "SPOP set $N", "HDEL hash <%>", "ZREM zset <%>", "ZPOPMIN zset $N", "ZPOPMAX zset $N",
		"ZMPOP 1 zset MIN COUNT $N", "ZREMRANGEBYRANK zset 1 $N", "LPOP list $N", "XTRIM stream MINID $N")
	add(1, "ZREMRANGEBYSCORE zset2 1 2", "LREM list 0 v", "XGROUP DESTROY stream2 g", "DELETE /hash/$B/hash", "DEL set")
	add(0, "FLUSHDB")
	return all
}

// bulkRun is the state of TestManyItems.
type bulkRun struct {
	*testing.T

	nodes  []*node
	bucket string
	names  int
}

var repeatedPart = regexp.MustCompile(`<[^<>]+>`)

// expand returns the text of a request with the numbers from first up to end.
func (r *bulkRun) expand(text string, first, end int) string {
	r.names++
	text = strings.NewReplacer("@", fmt.Sprint("n", r.names, "-"), "$N", strconv.Itoa(end-first), "$B", r.bucket).Replace(text)
	return repeatedPart.ReplaceAllStringFunc(text, func(part string) string {
		var out []byte
		before, after, hasNumber := strings.Cut(part[1:len(part)-1], "%")
		for i := first; i < end; i++ {
			if out = append(append(out, ' '), before...); hasNumber {
				out = append(strconv.AppendInt(out, int64(1_000_000+i), 10), after...)
			}
		}
		return string(out)
	})
}

// refusal matches the errors that say which limit a request exceeds.
var refusal = regexp.MustCompile(`^(400|413) |memory|limit|nothing was written|at most|more than|too (many|large)|invalid multibulk`)

// send sends an expanded request. It returns the reason if the node has refused it. Any other error fails the test.
func (r *bulkRun) send(request string) (reason string) {
	if method, rest, _ := strings.Cut(request, " "); strings.HasPrefix(rest, "/") {
		path, body, _ := strings.Cut(rest, " ")
		if status, text := clustertest.Send(method, r.nodes[0].Listen, "/v1"+path, body); status/100 != http.StatusOK/100 {
			reason = fmt.Sprint(status, " ", text)
		}
	} else {
		reason = r.sendCommands(request)
	}
	if reason != "" && !refusal.MatchString(reason) {
		r.Errorf("broken: %.60q failed: %.200s", request, reason)
	}
	return reason
}

func (r *bulkRun) sendCommands(request string) (failure string) {
	conn := dial(r.T, "tcp", r.nodes[0].Redis)
	defer conn.Close()
	client := linear.NewConn(conn)
	for command := range strings.SplitSeq(request, " ; ") {
		args := strings.Fields(command)
		if args[0] == "EVAL" {
			args[1] = strings.ReplaceAll(args[1], "_", " ")
		}
		if len(args) > 1<<20 { // a protocol error, which closes the connection
			return "too many arguments"
		}
		reply, err := client.Call(args...)
		if err != nil {
			return err.Error()
		}
		if i := slices.IndexFunc(reply, func(text string) bool { return linear.IsError([]string{text}) }); i >= 0 {
			return reply[i]
		}
	}
	return ""
}

func (r *bulkRun) fill() {
	load := func(count int, text string) {
		part := 10_000
		if strings.HasPrefix(text, "EVAL") { // a script is stopped after a second, which a busy machine needs for few commands
			part = 500
		}
		for first := 0; first < count; first += part {
			if reason := r.send(r.expand(strings.ReplaceAll(text, "$FIRST", strconv.Itoa(first)), first, first+part)); reason != "" {
				r.Fatalf("broken: %s: %s", text, reason)
			}
		}
	}
	for suffix, count := range map[string]int{"": largeItems, "2": mediumItems} {
		load(count, "SADD set"+suffix+" <%>")
		load(count, "HSET hash"+suffix+" <% v>")
		load(count, "ZADD zset"+suffix+" <1 %>")
		load(count/2, "EVAL for_i=1,$N_do_redis.call('xadd',KEYS[1],($FIRST+i)..'-1','f','v')_end 1 stream"+suffix)
		load(1, "XGROUP CREATE stream"+suffix+" g 0")
	}
	load(largeItems, "RPUSH list <v>")
	load(manyKeys, "MSET <k% v>")
}

// measurePeak returns the most memory that any node has had during do, in MiB. It leaves out mapped files, as the limit does.
func (r *bulkRun) measurePeak(do func()) (peak float64) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		do()
	}()
	for ticks, isRunning := time.Tick(10*time.Millisecond), true; isRunning; {
		select {
		case <-done:
			isRunning = false
		case <-ticks:
		}
		for _, n := range r.nodes {
			peak = max(peak, n.memoryMB("RssAnon")*1e6/(1<<20))
		}
	}
	return peak
}

// findServed returns the largest count with which the request is served, or 0 and the reason for the last refusal.
func (r *bulkRun) findServed(text string) (count int, reason string) {
	counts := bulkCounts
	if !strings.Contains(text, "$N") && !repeatedPart.MatchString(text) {
		counts = []int{1}
	}
	for _, count := range counts {
		if reason = r.send(r.expand(text, 0, count-strings.Count(text, ",>"))); reason == "" {
			return count, ""
		}
	}
	return 0, reason
}

// TestManyItems sends requests that take or return many items to nodes with little memory. Each must be served within the limit, or
// refused. The -size flag sets the number of nodes.
func TestManyItems(t *testing.T) {
	r := &bulkRun{T: t, bucket: "redis-0~one"}
	r.nodes = startNodes(newCluster(t, *size), fmt.Sprintf("--memory-limit=%dMiB", heapMiB), "--record-cache=0", "--redis-mode=standalone")
	clustertest.Await(t, "the database is ready", func() bool { return r.sendCommands("DEL k") == "" })
	r.fill()
	var most float64
	measure := func(name string, do func(t *testing.T)) {
		t.Run(name, func(t *testing.T) {
			peak := r.measurePeak(func() { do(t) })
			t.Logf("%.0f MiB", peak)
			most = max(most, peak)
			checkGoalf(t, peak <= heapMiB*heapTolerance, "%s took %.0f MiB", name, peak)
		})
	}
	measure("concurrent", r.sendConcurrently)
	requests := listBulkRequests()
	for _, request := range requests {
		measure(request.text, func(t *testing.T) {
			t.Helper()
			count, reason := r.findServed(request.text)
			t.Logf("served: %d %.100s", count, reason)
			checkGoalf(t, count >= request.served, "%s is served with only %d: %s", request.text, count, reason)
		})
	}
	t.Logf("figure: %d requests, at most %.0f MiB with a limit of %d", len(requests), most, heapMiB)
}

// sendConcurrently sends commands that each fit, but not together. All must be served. The goal is that none has to be repeated, but
// the node lets a command wait for only 30 seconds, which a slow machine can exceed.
func (r *bulkRun) sendConcurrently(t *testing.T) {
	t.Helper()
	var clients sync.WaitGroup
	for database := range 3 { // each database is a group with a lock of its own
		request := r.expand(fmt.Sprint("SELECT ", 1+database, " ; SADD @ <%>"), 0, mediumItems)
		clustertest.Await(t, "the database is ready", func() bool { return r.sendCommands(fmt.Sprint("SELECT ", 1+database, " ; DEL k")) == "" })
		clients.Go(func() {
			reason := r.send(request)
			for deadline := time.Now().Add(clustertest.Timeout); strings.HasPrefix(reason, "-TRYAGAIN") && time.Now().Before(deadline); {
				checkGoalf(t, false, "a command that fits had to be repeated: %s", reason)
				reason = r.send(request)
			}
			if reason != "" {
				t.Errorf("broken: a command that fits was refused: %s", reason)
			}
		})
	}
	clients.Wait()
}
