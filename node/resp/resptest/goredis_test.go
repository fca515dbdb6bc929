package resptest

import (
	"cmp"
	"flag"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

// referenceRedis is the address of a real Redis server whose replies TestGoRedis records as the expected
// output:
//
//	go test -run TestGoRedis -single 127.0.0.1:6379
//
// The test empties the last database of that server.
var referenceRedis = flag.String("single", "", "record the answers of the Redis at this address")

const (
	recordedReplies = "testdata/go-redis.txt"
	database        = 15
)

// TestGoRedis calls all command families through the go-redis library: one by one, in a pipeline and in a
// transaction, in both protocols. The results must equal those recorded from a real Redis server.
func TestGoRedis(t *testing.T) {
	if *referenceRedis != "" {
		results := runGoRedisCalls(t, *referenceRedis, 2, redis.Cmdable.Pipeline)
		if err := os.WriteFile(recordedReplies, []byte(strings.Join(results, "\n")+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	recorded, err := os.ReadFile(recordedReplies)
	if err != nil {
		t.Fatal(err)
	}
	want := strings.Split(strings.TrimSuffix(string(recorded), "\n"), "\n")
	for _, protocol := range []int{2, 3} {
		for name, newPipeline := range map[string]func(redis.Cmdable) redis.Pipeliner{
			"one by one": nil, "pipeline": redis.Cmdable.Pipeline, "transaction": redis.Cmdable.TxPipeline,
		} {
			got := runGoRedisCalls(t, cmp.Or(*referenceRedis, redisAddress), protocol, newPipeline)
			for i := range max(len(got), len(want)) {
				if i >= len(got) || i >= len(want) || got[i] != want[i] {
					t.Errorf("RESP%d, %s: %s\nwant %s", protocol, name, strings.Join(got[i:min(i+1, len(got))], ""),
						strings.Join(want[i:min(i+1, len(want))], ""))
				}
			}
		}
	}
}

// runGoRedisCalls runs all calls, and returns each command with its reply as go-redis parsed it.
func runGoRedisCalls(t *testing.T, address string, protocol int, newPipeline func(redis.Cmdable) redis.Pipeliner) (results []string) {
	t.Helper()
	client := redis.NewClient(&redis.Options{Addr: address, Protocol: protocol, DB: database, MaxRetries: -1, ReadTimeout: time.Minute})
	defer client.Close()
	if err := client.FlushDB(t.Context()).Err(); err != nil {
		t.Fatal(err)
	}
	var commands []redis.Cmder
	all := recorder{client, t.Context(), func(c ...redis.Cmder) { commands = append(commands, c...) }}
	var pipeline redis.Pipeliner
	if newPipeline != nil {
		pipeline = newPipeline(client)
		all.redisClient = pipeline
	}
	for _, calls := range []func(recorder){
		callStrings, callNumbers, callKeys, callHashes, callSets, callZSets, callZSetsByScore, callZSetsByLex, callZSetCombinations, callScripts, callServer,
	} {
		calls(all)
	}
	if pipeline != nil {
		_, _ = pipeline.Exec(t.Context()) // each command carries its own error
	}
	for _, c := range commands {
		text := strconv.QuoteToASCII(describeCommand(c))
		results = append(results, text[1:len(text)-1])
	}
	return results
}

// describeCommand formats a command and its reply. It sorts unordered results and rounds TTLs, which vary
// between runs.
func describeCommand(c redis.Cmder) string {
	switch c := c.(type) {
	case *redis.StringSliceCmd:
		if slices.Contains([]string{"keys", "hkeys", "hvals", "smembers", "sunion", "sinter", "sdiff"}, c.Name()) {
			slices.Sort(c.Val())
		}
	case *redis.DurationCmd:
		if strings.HasSuffix(c.Name(), "ttl") {
			c.SetVal(c.Val().Round(time.Hour))
		}
	}
	return c.String()
}
