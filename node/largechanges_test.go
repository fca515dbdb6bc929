package node

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"sort"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// isStalled reports whether a change has left a stalled disk's queue. That says nothing about its size, so the senders repeat it.
func isStalled(reply string, since time.Time) bool {
	return strings.Contains(reply, "the node's disk is overloaded") && time.Since(since) < time.Minute
}

// changeSender sets count items of a collection to a number, and reports whether the change was refused as too large.
type changeSender func(t *testing.T, kind, key string, count, number int) (isRefused bool)

func sendOverHTTP(n *Node, bucketName string) changeSender {
	return func(t *testing.T, kind, key string, count, number int) bool {
		t.Helper()
		members, scores, fields := make([]string, count), make(map[string]int), make(map[string]string)
		for i := range members {
			members[i] = strconv.Itoa(i)
			scores[members[i]], fields[members[i]] = number, strconv.Itoa(number)
		}
		body, err := json.Marshal(map[string]map[string]any{
			"set": {"add": members}, "hash": {"set": fields}, "zset": {"set": scores}, "increments": {"add": scores},
		}[kind])
		if err != nil {
			t.Fatal(err)
		}
		url := fmt.Sprintf("%s/v1/%s/%s/%s?w=all&timeout=30s", n.ClientURL(), strings.Replace(kind, "increments", "zset", 1), bucketName, key)
		header := map[string]string{"X-Starling-Write-Id": kv.NewWriteID(time.Now(), randomUint64).String(), "X-Starling-Attempt": "1"}
		res := doRequest(t, http.MethodPost, url, header, strings.NewReader(string(body)))
		for began := time.Now(); isStalled(res.body, began); {
			delete(header, "X-Starling-Attempt")
			res = doRequest(t, http.MethodPost, url, header, strings.NewReader(string(body)))
		}
		isRetry := header["X-Starling-Attempt"] == "" // a node cannot know what became of the stalled attempt
		isRefused := res.status == http.StatusRequestEntityTooLarge && (isRetry || strings.Contains(res.body, "not_applied"))
		if res.status != http.StatusOK && !isRefused {
			t.Fatalf("%d items: %d %.300s, want 200 or 413", count, res.status, res.body)
		}
		return isRefused
	}
}

func sendOverRedis(n *Node) changeSender {
	return func(t *testing.T, kind, key string, count, number int) bool {
		t.Helper()
		args := []string{map[string]string{"set": "SADD", "hash": "HSET", "zset": "ZADD"}[kind], key}
		for i := range count {
			name, value := strconv.Itoa(i), strconv.Itoa(number)
			args = append(args, map[string][]string{"set": {name}, "hash": {name, value}, "zset": {value, name}}[kind]...)
		}
		command := fmt.Appendf(nil, "*%d\r\n", len(args))
		for _, arg := range args {
			command = fmt.Appendf(command, "$%d\r\n%s\r\n", len(arg), arg)
		}
		conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}
		var reply string
		for began := time.Now(); err == nil && (reply == "" || isStalled(reply, began)); {
			if _, err = conn.Write(command); err == nil {
				reply, err = bufio.NewReader(conn).ReadString('\n')
			}
		}
		isRefused := strings.HasPrefix(reply, "-ERR") && strings.Contains(reply, "send fewer items")
		if err != nil || !strings.HasPrefix(reply, ":") && !isRefused {
			t.Fatalf("%d items: %.300s, %v, want a number or a refusal with the remedy", count, reply, err)
		}
		return isRefused
	}
}

// checkLargestChange searches for the largest change that is accepted, and then changes the same items again, which takes more room.
func checkLargestChange(t *testing.T, send changeSender, kind string, keyBytes, most int, mayRefuse bool) {
	t.Helper()
	name := func(count int) string { return fmt.Sprintf("%s%0*d", kind[:1], keyBytes-1, count) }
	largest := most
	if send(t, kind, name(most), most, 1) {
		largest = sort.Search(most, func(n int) bool { return send(t, kind, name(n+1), n+1, 1) })
	}
	isRefused := send(t, kind, name(largest), largest, 2) || largest < most
	// The manual's rule for the smallest nodes, with four entries for an increment of a score, which also has a receipt.
	allowed := 960 << 10 / (map[string]int{"set": 1, "hash": 1, "zset": 3, "increments": 4}[kind] * (keyBytes + 300))
	if isRefused && (!mayRefuse || largest < min(most, allowed)) {
		t.Errorf("only %d items are accepted, but the manual allows %d", largest, allowed)
	}
}

// A change near the limit of a storage transaction is stored by all replicas, or refused with the remedy. It never looks like an outage.
func TestChangeAtTransactionLimit(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	port := RedisSettings{Listen: "127.0.0.1:0"}
	n := startRedisPortsWithTimeout(t, 30*time.Second, port, port, port)[0]
	if _, err := n.BucketAdmin().Put(t.Context(), "homes", bucket.Change{Policy: bucket.LWW, Home: true}); err != nil {
		t.Fatal(err)
	}
	port.Buckets = []string{"plain"}
	withoutHomes := startRedisPortsWithTimeout(t, 30*time.Second, port, port, port)[0]
	if _, err := withoutHomes.BucketAdmin().Put(t.Context(), "plain", bucket.Change{Policy: bucket.LWW}); err != nil {
		t.Fatal(err)
	}
	for _, keyBytes := range []int{5, kv.MaxKeyBytes} {
		for _, kind := range []string{"set", "hash", "zset", "increments"} {
			t.Logf("checking %s with a key of %d bytes", kind, keyBytes)
			checkLargestChange(t, sendOverHTTP(n, "b"), kind, keyBytes, coordinator.MaxOps, true)
			checkLargestChange(t, sendOverHTTP(n, "homes"), kind, keyBytes, coordinator.MaxOps, false)
			if kind != "increments" {
				checkLargestChange(t, sendOverRedis(n), kind, keyBytes, 3*coordinator.MaxOps, false)
				checkLargestChange(t, sendOverRedis(withoutHomes), kind, keyBytes, coordinator.MaxOps, true)
			}
		}
	}
}
