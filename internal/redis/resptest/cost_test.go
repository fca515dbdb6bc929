package resptest

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"math"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/internal/redis/lua"
)

// repeatingCommands has at least one example of every command that takes a variable number of arguments, in
// the notation of [expandExample]. costFixture creates the keys, except for KEYnone, which does not exist.
var repeatingCommands = []string{
	"BITFIELD KEYbits <SET u1 # 1>", "BITFIELD KEYbits <OVERFLOW SAT INCRBY u8 0 0>", "BITFIELD_RO KEYbits <GET u8 #>",
	"BITOP OR KEYout KEYbits <KEYnone#>", "BITOP AND KEYout KEYbits <KEYnone#>",
	"PFADD KEYhll <e#>", "PFCOUNT KEYhll <KEYnone#>", "PFMERGE KEYhll <KEYnone#>",
	"DEL <KEYnone#>", "UNLINK <KEYnone#>", "EXISTS <KEYnone#>", "TOUCH <KEYnone#>",
	"MGET <KEYnone#>", "MSET <KEYnew# v>", "MSETNX <KEYnone# v> KEYbits v",
	"HSET KEYhash <m# v>", "HMSET KEYhash <m# v>", "HMGET KEYhash <m#>", "HDEL KEYhash <none#>",
	"SADD KEYset <m#>", "SMISMEMBER KEYset <m#>", "SREM KEYset <none#>",
	"SDIFF KEYset <KEYnone#>", "SINTER KEYset <KEYnone#>", "SUNION KEYset <KEYnone#>", "SINTERCARD {n} <KEYnone#>",
	"SDIFFSTORE KEYsout KEYset <KEYnone#>", "SINTERSTORE KEYsout KEYset <KEYnone#>", "SUNIONSTORE KEYsout KEYset <KEYnone#>",
	"ZADD KEYzset <# m#>", "ZADD KEYzset <GT> <# m#>", "ZMSCORE KEYzset <m#>", "ZREM KEYzset <none#>",
	"ZDIFF {n+1} KEYzset <KEYnone#>", "ZINTER {n+1} KEYzset <KEYnone#>", "ZUNION {n+1} KEYzset <KEYnone#> WEIGHTS 1 <2>",
	"ZDIFFSTORE KEYzout {n+1} KEYzset <KEYnone#>", "ZINTERSTORE KEYzout {n+1} KEYzset <KEYnone#>",
	"ZUNIONSTORE KEYzout {n+1} KEYzset <KEYnone#>", "ZINTERCARD {n+1} KEYzset <KEYnone#>",
	"ZMPOP {n} <KEYnone#> MIN", "BZMPOP 0.001 {n} <KEYnone#> MIN", "BZPOPMIN <KEYnone#> 0.001", "BZPOPMAX <KEYnone#> 0.001",
	"LPUSH KEYlist <e#>", "RPUSH KEYlist <e#>", "LPUSHX KEYlist <e#>", "RPUSHX KEYlist <e#>",
	"LMPOP {n} <KEYnone#> LEFT", "BLMPOP 0.001 {n} <KEYnone#> LEFT", "BLPOP <KEYnone#> 0.001", "BRPOP <KEYnone#> 0.001",
	"XADD KEYother * <f# v>", "XDEL KEYstream <9-#>", "XACK KEYstream g <9-#>", "XCLAIM KEYstream g {long} 0 <1-#> JUSTID",
	"XREAD <COUNT 1> BLOCK 1 STREAMS <KEYnone#> <0>", "XREAD <COUNT 1> STREAMS <none#> <0>",
	"XREADGROUP <GROUP g c NOACK> BLOCK 1 STREAMS <KEYempty> <{>}>",
	"EVAL return#ARGV 0 <a#>", "EVAL_RO return#KEYS {n} <KEYnone#>", "EVALSHA {sha} 0 <a#>", "EVALSHA_RO {sha} {n} <KEYnone#>",
	"SCRIPT EXISTS <{sha}>", "WATCH <KEYnone#>", "<; WATCH KEYnone#>",
	"MULTI <; GET KEYnone#> ; EXEC", "MULTI <; HGET KEYhash none#> ; EXEC",
	"SUBSCRIBE <c#>", "UNSUBSCRIBE <c#>", "PSUBSCRIBE <c#*>", "PUNSUBSCRIBE <c#*>", "PUBSUB NUMSUB <c#>",
	"SSUBSCRIBE <c#>", "SUNSUBSCRIBE <c#>", "PUBSUB SHARDNUMSUB <c#>", "CLIENT TRACKING OFF <PREFIX p#:>",
	"SORT KEYset ALPHA LIMIT 0 1 <GET KEYnone#*>", "SORT_RO KEYset ALPHA LIMIT 0 1 <GET KEYnone#*>",
	"CLIENT LIST ID <#>", "COMMAND DOCS <get>", "COMMAND INFO <get>", "COMMAND GETKEYS MGET <k#>",
	"CONFIG GET <*a#*>", "CONFIG SET <hash-max-listpack-value #>", "INFO <clients>",
}

// costFixture is a list of commands that create test data of size n. The command under test also gets n
// arguments. If it processes all the data once per argument, its cost grows as n², which the test detects.
const costFixture = "SETRANGE KEYbits {256n} x ; HSET KEYhash <m# v> ; SADD KEYset <m#> ; ZADD KEYzset <# m#> ; RPUSH KEYlist <e#> ; " +
	"MULTI <; XADD KEYstream 1-# f v> ; EXEC ; XGROUP CREATE KEYstream g 0 ; XREADGROUP GROUP g c STREAMS KEYstream {>} ; " +
	"XGROUP CREATE KEYempty g 0 MKSTREAM ; SCRIPT LOAD return#ARGV"

var repeatedPart = regexp.MustCompile(`<((?:\{>\}|[^>])*)>`)

// expandExample turns an example into encoded commands. Semicolons separate the commands. Words in angle
// brackets are repeated n times, with a counter in place of #. KEY becomes a hash tag, which puts all keys
// into one atomic group.
func expandExample(example, tag string, n int) []byte {
	example = repeatedPart.ReplaceAllStringFunc(example, func(part string) string {
		var out strings.Builder
		for i := range n {
			out.WriteString(strings.ReplaceAll(part[1:len(part)-1], "#", strconv.Itoa(i+1)) + " ")
		}
		return out.String()
	})
	example = strings.NewReplacer("KEYS ", "KEYS ", "KEY", "{"+tag+"}", "{>}", ">",
		"{n}", strconv.Itoa(n), "{n+1}", strconv.Itoa(n+1), "{256n}", strconv.Itoa(256*n),
		"{long}", strings.Repeat("x", 100*n), "{sha}", lua.SHA("return#ARGV")).Replace(example)
	var sent []byte
	for command := range strings.SplitSeq(example, ";") {
		if args := strings.Fields(command); len(args) > 0 {
			sent = append(sent, encode(args...)...)
		}
	}
	return sent
}

// runAll sends commands on a new connection, and returns the first error among the replies.
func runAll(t *testing.T, commands []byte) (failure string) {
	t.Helper()
	c := connect(t)
	defer c.Close()
	var sending sync.WaitGroup
	defer sending.Wait()
	sending.Go(func() { _, _ = c.Write(append(commands, encode("QUIT")...)) })
	for lineStart := true; ; {
		line, err := c.in.ReadSlice('\n') // ReadSlice does not allocate; an allocation here would be counted as the node's
		if lineStart && failure == "" && bytes.HasPrefix(line, []byte("-")) {
			failure = string(line)
		}
		if lineStart = err == nil; err != nil && !errors.Is(err, bufio.ErrBufferFull) {
			return failure
		}
	}
}

// allocatedBy returns the number of bytes that the process, including the node under test, allocates while do
// runs.
func allocatedBy(do func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	do()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

// TestEveryRepeatingCommandHasAnExample checks that TestAllocationsAreLinear has an example for every command
// that takes a variable number of arguments. A new command therefore cannot go untested.
func TestEveryRepeatingCommandHasAnExample(t *testing.T) {
	docs := connect(t).doLine("COMMAND DOCS")
	entries := regexp.MustCompile(`"([a-z_|-]+)" \["summary"`).FindAllStringSubmatchIndex(docs, -1)
	repeating := 0
	for i, entry := range entries {
		end := len(docs)
		if i+1 < len(entries) {
			end = entries[i+1][0]
		}
		if !strings.Contains(docs[entry[1]:end], "...") {
			continue
		}
		repeating++
		name := strings.ToUpper(strings.ReplaceAll(docs[entry[2]:entry[3]], "|", " "))
		if !slices.ContainsFunc(repeatingCommands, func(example string) bool { return strings.HasPrefix(example, name+" ") }) {
			t.Errorf("%s takes repeated arguments: add an example to repeatingCommands", name)
		}
	}
	if repeating < 60 {
		t.Fatalf("found only %d commands with repeated arguments: the pattern does not match the reply of COMMAND DOCS", repeating)
	}
}

// TestAllocationsAreLinear checks that a command's allocations per argument are about the same for few and
// for many arguments.
func TestAllocationsAreLinear(t *testing.T) {
	skipUnlessSlow(t)
	const small, large = 50, 800
	tags := map[int]string{}
	for _, n := range []int{small, large} {
		tags[n] = createFixture(t, costFixture, n)
	}
	perArgument := func(example string, n int) uint64 {
		commands, failure := expandExample(example, tags[n], n), ""
		for range 20 { // retry, because a node on a busy machine rejects some commands
			allocated := allocatedBy(func() { failure = runAll(t, commands) })
			if failure == "" {
				return allocated / uint64(n)
			}
		}
		t.Fatalf("%s with n=%d: %s", example, n, failure)
		return 0
	}
	for _, example := range repeatingCommands {
		// The node's background work also allocates, and can outlast many short commands. So the lowest measurement counts.
		few, many := uint64(math.MaxUint64), uint64(math.MaxUint64)
		linear := false
		for attempt := 0; attempt < 50 && !linear; attempt++ {
			few, many = min(few, perArgument(example, small)), min(many, perArgument(example, large))
			linear = many <= 2*few
		}
		if !linear {
			t.Errorf("%s: allocates %d bytes per argument with n=%d, but %d with n=%d", example, few, small, many, large)
		}
	}
}

// createFixture runs commands under a new hash tag, and returns the tag. It starts over if a busy node
// rejects a command.
func createFixture(t *testing.T, commands string, n int) string {
	t.Helper()
	var failure string
	for range 20 {
		tag := uniqueTag()
		if failure = runAll(t, expandExample(commands, tag, n)); failure == "" {
			return tag
		}
	}
	t.Fatal(failure)
	return ""
}

var tagsUsed int

// uniqueTag returns a hash tag that no key has yet, even if a test runs several times.
func uniqueTag() string {
	tagsUsed++
	return fmt.Sprintf("cost%d", tagsUsed)
}

// TestAmplifyingCommandsAreRefused sends small commands that would need 500 MB or more. Each must hit a limit
// first.
func TestAmplifyingCommandsAreRefused(t *testing.T) {
	skipUnlessSlow(t)
	const fixture = "SETRANGE KEYbits 1000000 x ; XADD KEYstream 1-1 f {long} ; RPUSH KEYlist {long} ; XGROUP CREATE KEYstream g 0 ; " +
		"XREADGROUP GROUP g c STREAMS KEYstream {>} ; MULTI <; XADD KEYmany 1-# f v> ; EXEC ; XGROUP CREATE KEYmany g 0 ; " +
		"HSET KEYhash f {long}"
	tag := createFixture(t, fixture+" ; XREADGROUP GROUP g "+strings.Repeat("x", 120_000)+" STREAMS KEYmany {>}", 5000)
	for _, tt := range []struct {
		example string
		n       int
		want    string
	}{
		{"MGET <KEYbits>", 1000, "-OOM"},
		{"HMGET KEYhash <f>", 1000, "-OOM"},
		{"BITOP OR KEYout <KEYbits>", 1000, "-OOM"},
		{"MULTI <; GET KEYbits> ; EXEC", 500, "-ERR nothing was done: OOM"},
		{"MULTI ; SELECT 0 <; LRANGE KEYlist 0 0> ; EXEC", 1000, "-ERR nothing was done"},
		{"MULTI <; COMMAND> ; EXEC", 20_000, "-OOM"},
		{"MULTI <; EVAL return(string.rep('x',1e7)) 1 KEYbits> ; EXEC", 50, "-ERR nothing was done: OOM"},
		{"MULTI <; EVAL redis.call('publish','c',string.rep('x',1e7)) 1 KEYbits> ; EXEC", 50, "-ERR nothing was done: OOM"},
		{"XCLAIM KEYstream g c 0 <1-1>", 1000, "-OOM"},
		{"XPENDING KEYmany g - + 5000", 1, "-OOM"},
		{"XINFO STREAM KEYmany FULL COUNT 0", 1, "-OOM"},
		{"BLPOP <k#> 0.001" + strings.Repeat("0", 1_000_000), 500, "-OOM"},
		{"BLPOP <k#> 0.001", 100_000, "-ERR a blocking command"},
		{"KEYS " + strings.Repeat("*", 1_000_000), 1, "-ERR the pattern"},
		{"SSCAN KEYnone 0 MATCH *" + strings.Repeat("?", 1000) + "x*", 1, "-ERR the pattern"},
		{"PSUBSCRIBE *[" + strings.Repeat("a", 1000) + "]*", 1, "-ERR the pattern"},
		{"PUBSUB CHANNELS *[" + strings.Repeat("a", 1000) + "]*", 1, "-ERR the pattern"},
		{"<; SUBSCRIBE #" + strings.Repeat("c", 1_000_000) + ">", 70, "-OOM"},
	} {
		if got := runAll(t, expandExample(tt.example, tag, tt.n)); !strings.HasPrefix(got, tt.want) {
			t.Errorf("%.80s: got %.200q, want %s", tt.example, got, tt.want)
		}
	}
	// All memory must be free again once the node has noticed that the connections are closed.
	for attempt := 1; ; attempt++ {
		failure := runAll(t, expandExample("MGET <KEYbits>", tag, 55))
		if failure == "" {
			break
		}
		if attempt == 1000 {
			t.Fatalf("after the refusals: %s", failure)
		}
	}
}

func TestRepeatedFieldsAndLargeValuesKeepTheirOrder(t *testing.T) {
	c, key := connect(t), uniqueTag()
	c.do("HSET", key, "a", "1", "b", "2")
	want := "[" + strings.TrimSpace(strings.Repeat(`"1" nil "2" `, 10)) + "]"
	if got := c.doLine("HMGET " + key + strings.Repeat(" a none b", 10)); got != want {
		t.Errorf("HMGET: %s, want %s", got, want)
	}
	large := strings.Repeat("x", 300_000)
	c.do("MSET", key+"large", large, key+"small", "y")
	if got := c.do("MGET", key+"large", key, key+"small", key+"large"); got != fmt.Sprintf(`[%q nil "y" %[1]q]`, large) {
		t.Errorf("MGET: %.100s", got)
	}
}

// The reply to a blocking XREAD must stay within the memory limit.
func TestBlockingReadOfRepeatedStreamIsBounded(t *testing.T) {
	skipUnlessSlow(t)
	c, key := connect(t), uniqueTag()
	c.do("XADD", key, "1-1", "f", strings.Repeat("x", 500_000))
	const n = 500
	c.expect(t, "XREAD BLOCK 1 STREAMS "+strings.Repeat(key+" ", n)+strings.Repeat("0 ", n), "OOM .*")
}
