package resptest

import (
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
)

func TestSortedSetPopsWithoutProducer(t *testing.T) {
	testBothProtocols(t, []step{
		{"BZPOPMIN KEY 0.01", "nil", ""},
		{"BZPOPMIN KEY none 0.01", "nil", ""},
		{"BZPOPMIN KEY", "ERR wrong number of arguments for 'bzpopmin' command", ""},
		{"BZPOPMIN KEY x", "ERR timeout is not a float or out of range", ""},
		{"BZPOPMIN KEY nan", "ERR timeout is not a float or out of range", ""},
		{"BZPOPMIN KEY -1", "ERR timeout is negative", ""},
		{"BZPOPMIN KEY inf", "ERR timeout is negative", ""},
		{"ZADD KEY 1 a 2 b 3 c 4 d", "4", ""},
		{"BZPOPMIN KEY 0", `["KEY" "a" "1"]`, `["KEY" "a" 1]`},
		{"BZPOPMAX none KEY 0", `["KEY" "d" "4"]`, `["KEY" "d" 4]`},
		{"SET KEY-text x", "OK", ""},
		{"BZPOPMIN KEY-text 0", "WRONGTYPE Operation against a key holding the wrong kind of value", ""},
		{"BZPOPMIN none KEY-text KEY 0", "WRONGTYPE Operation against a key holding the wrong kind of value", ""},
		{"MULTI", "OK", ""},
		{"BZPOPMIN KEY 0", "QUEUED", ""},
		{"BZPOPMIN KEY 0", "QUEUED", ""},
		{"BZPOPMIN KEY 0", "QUEUED", ""},
		{"EXEC", `[["KEY" "b" "2"] ["KEY" "c" "3"] nil]`, `[["KEY" "b" 2] ["KEY" "c" 3] nil]`},
		{"MULTI", "OK", ""},
		{"ZADD KEY 1 a", "QUEUED", ""},
		{"BZPOPMIN none KEY 0", "QUEUED", ""},
		{"BZPOPMIN none KEY 0", "QUEUED", ""},
		{"EXEC", `[1 ["KEY" "a" "1"] nil]`, `[1 ["KEY" "a" 1] nil]`},
		{"ZADD KEY 1 a 2 b 3 c", "3", ""},
		{"ZMPOP 1 KEY MIN", `["KEY" [["a" "1"]]]`, `["KEY" [["a" 1]]]`},
		{"BZMPOP 0 2 none KEY MAX COUNT 5", `["KEY" [["c" "3"] ["b" "2"]]]`, `["KEY" [["c" 3] ["b" 2]]]`},
		{"ZMPOP 1 KEY MIN", "nil", ""},
		{"BZMPOP 0.01 1 KEY MIN", "nil", ""},
		{"ZMPOP 0 KEY MIN", "ERR numkeys should be greater than 0", ""},
		{"ZMPOP 2 KEY KEY", "ERR syntax error", ""},
		{"ZMPOP 1 KEY LEFT", "ERR syntax error", ""},
		{"ZMPOP 1 KEY MIN COUNT 0", "ERR count should be greater than 0", ""},
	})
}

func TestListPopsWithoutProducer(t *testing.T) {
	testBothProtocols(t, []step{
		{"BLPOP KEY 0.01", "nil", ""},
		{"BLMOVE KEY KEY LEFT RIGHT 0.01", "nil", ""},
		{"BLMPOP 0.01 1 KEY LEFT", "nil", ""},
		{"BLMPOP 0.01 5 KEY LEFT", "ERR syntax error", ""},
		{"BLMPOP x 1 KEY UP", "ERR syntax error", ""},
		{"BLMPOP x 1 KEY LEFT", "ERR timeout is not a float or out of range", ""},
		{"BRPOPLPUSH KEY KEY -1", "ERR timeout is negative", ""},
		{"RPUSH KEY a b c d e f", "6", ""},
		{"BLPOP none KEY 0", `["KEY" "a"]`, ""},
		{"BRPOP KEY 0", `["KEY" "f"]`, ""},
		{"BLMOVE KEY KEY LEFT RIGHT 0", `"b"`, ""},
		{"BRPOPLPUSH KEY KEY 0", `"b"`, ""},
		{"BLMPOP 0 2 none KEY RIGHT COUNT 2", `["KEY" ["e" "d"]]`, ""},
		{"MULTI", "OK", ""},
		{"BRPOP none KEY 0", "QUEUED", ""},
		{"BLMOVE KEY KEY LEFT RIGHT 0", "QUEUED", ""},
		{"BLPOP KEY 0", "QUEUED", ""},
		{"BLPOP KEY 0", "QUEUED", ""},
		{"EXEC", `[["KEY" "c"] "b" ["KEY" "b"] nil]`, ""},
	})
}

func TestStreamReadsWithoutProducer(t *testing.T) {
	testBothProtocols(t, []step{
		{"XREAD BLOCK 10 STREAMS KEY 0", "nil", ""},
		{"XREAD BLOCK x STREAMS KEY 0", "ERR timeout is not an integer or out of range", ""},
		{"XREAD BLOCK -1 STREAMS KEY 0", "ERR timeout is negative", ""},
		{"XADD KEY 1-1 f v", `"1-1"`, ""},
		{"XADD KEY-2 5-1 f v", `"5-1"`, ""},
		{
			"XREAD BLOCK 0 STREAMS KEY none KEY-2 0 0 0", `[["KEY" [["1-1" ["f" "v"]]]] ["KEY-2" [["5-1" ["f" "v"]]]]]`,
			`{"KEY":[["1-1" ["f" "v"]]] "KEY-2":[["5-1" ["f" "v"]]]}`,
		},
		{"XREAD STREAMS KEY KEY-2 1-1 0", `[["KEY-2" [["5-1" ["f" "v"]]]]]`, `{"KEY-2":[["5-1" ["f" "v"]]]}`},
		{"XREAD BLOCK 10 STREAMS KEY KEY-2 $ 5-1", "nil", ""},
		{"MULTI", "OK", ""},
		{"XREAD BLOCK 0 STREAMS KEY $", "QUEUED", ""},
		{"EXEC", "[nil]", ""},
	})
}

func TestBlockingOnTooManyKeys(t *testing.T) {
	connect(t).expect(t, repeatArgs("BLPOP", 70_000, "{many}%d")+" 0",
		"ERR a blocking command can wait for at most 65536 keys, but this one names 70000: spread them over several connections")
}

func TestBlockedClientIsWoken(t *testing.T) {
	for _, s := range []struct{ ask, then, want string }{
		{"BZPOPMIN KEY 0", "ZADD KEY 1 a", `["KEY" "a" "1"]`},
		{"BZPOPMIN none KEY 0", "ZADD KEY 1 a", `["KEY" "a" "1"]`},
		{"BZPOPMIN KEY none KEY 0", "ZINCRBY KEY 1 a", `["KEY" "a" "1"]`},
		{"BZPOPMAX KEY 10", "ZADD KEY 1 a 2 b", `["KEY" "b" "2"]`},
		{"BZPOPMAX KEY 0", `EVAL "return redis.call('zadd', ARGV[1], 1, 'a', 2, 'b')" 1 KEY "KEY"`, `["KEY" "b" "2"]`},
		{"BZPOPMIN KEY 0.1", "ZADD KEY-other 1 a", "nil"},
		{"BZMPOP 0 1 KEY MIN COUNT 2", "ZADD KEY 1 a 2 b 3 c", `["KEY" [["a" "1"] ["b" "2"]]]`},
		{"BLPOP KEY 0", "RPUSH KEY a b", `["KEY" "a"]`},
		{"BRPOP none KEY 0", "RPUSH KEY a b", `["KEY" "b"]`},
		{"BLMOVE KEY KEY LEFT RIGHT 0", "RPUSH KEY a b", `"a"`},
		{"BRPOPLPUSH {KEY} {KEY}-2 0", "RPUSH {KEY} a b", `"b"`},
		{"BLMPOP 0 1 KEY LEFT COUNT 2", "RPUSH KEY a b c", `["KEY" ["a" "b"]]`},
		{"XREAD BLOCK 0 STREAMS none KEY-s $ $", "XADD KEY-s 1-1 f v", `[["KEY-s" [["1-1" ["f" "v"]]]]]`},
		{"XREAD BLOCK 0 STREAMS KEY-s $", "XADD KEY-s 1-2 f v", `[["KEY-s" [["1-2" ["f" "v"]]]]]`},
		{"BLPOP {KEY}-3 0", "LMOVE {KEY}-2 {KEY}-3 LEFT RIGHT", `["{KEY}-3" "b"]`},
	} {
		c, other := connect(t), connect(t)
		withKey := func(text string) string { return strings.ReplaceAll(text, "KEY", t.Name()) }
		other.doLine(withKey("DEL KEY"))
		c.startBlocking(t, withKey(s.ask))
		if got := other.doLine(withKey(s.then)); strings.Contains(got, "ERR") {
			t.Fatal(got)
		}
		if got := c.read(); got != withKey(s.want) {
			t.Errorf("%s, then %s: %s, want %s", s.ask, s.then, got, s.want)
		}
	}
}

// One command that adds five items serves five blocked clients, each with a different item.
func TestManyBlockedClients(t *testing.T) {
	for _, s := range []struct{ ask, then string }{
		{"BZPOPMIN many-z 0", "ZADD many-z 1 a 2 b 3 c 4 d 5 e"},
		{"BLPOP many-l 0", "RPUSH many-l a b c d e"},
	} {
		all := make([]*conn, 5)
		for i := range all {
			all[i] = connect(t)
			all[i].startBlocking(t, s.ask)
		}
		connect(t).doLine(s.then)
		got := map[string]bool{}
		for _, c := range all {
			got[c.read()] = true
		}
		if len(got) != len(all) {
			t.Errorf("%s: %v", s.ask, got)
		}
	}
}

// Every client that is blocked on a stream receives a new entry.
func TestManyBlockedStreamReaders(t *testing.T) {
	all := make([]*conn, 40)
	for i := range all {
		all[i] = connect(t)
		all[i].startBlocking(t, "XREAD BLOCK 0 STREAMS news $")
	}
	connect(t).doLine("XADD news 1-1 f v")
	for _, c := range all {
		if got := c.read(); got != `[["news" [["1-1" ["f" "v"]]]]]` {
			t.Error(got)
		}
	}
}

// A client keeps its place in the wait queue for a short time after its command times out. That place must
// not withhold items from clients that are still blocked.
func TestBlockAgainAfterTimeout(t *testing.T) {
	c, other := connect(t), connect(t)
	again := func(want string) {
		t.Helper()
		if got := c.doLine("BLPOP again-1 again-2 0.02"); got != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
	again("nil")
	again("nil")
	other.doLine("RPUSH again-2 a")
	again(`["again-2" "a"]`)
	again("nil")
	other.startBlocking(t, "BLPOP again-1 0")
	connect(t).doLine("RPUSH again-1 b")
	if got := other.read(); got != `["again-1" "b"]` {
		t.Error(got)
	}
	again("nil")
	if got := c.doLine("BLPOP again-2 0.02"); got != "nil" {
		t.Error(got)
	}
	other.doLine("RPUSH again-1 c")
	again(`["again-1" "c"]`)
}

// CLIENT UNBLOCK ends a blocking command, with either a nil reply or an error.
func TestUnblock(t *testing.T) {
	c, other := connect(t), connect(t)
	id := c.doLine("CLIENT ID")
	if got := other.doLine("CLIENT UNBLOCK " + id); got != "0" {
		t.Error(got)
	}
	for reason, want := range map[string]string{"": "nil", " TIMEOUT": "nil", " ERROR": "UNBLOCKED client unblocked via CLIENT UNBLOCK"} {
		c.startBlocking(t, "BLPOP unblocked 0")
		if got := other.doLine("CLIENT UNBLOCK " + id + reason); got != "1" {
			t.Error(got)
		}
		if got := c.read(); got != want {
			t.Errorf("%s: %s", reason, got)
		}
	}
	if got := other.doLine("CLIENT UNBLOCK " + id + " NOW"); got != "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR" {
		t.Error(got)
	}
}

// CLIENT KILL closes a blocked connection, which then consumes no item.
func TestKillBlockedClient(t *testing.T) {
	c, other := connect(t), connect(t)
	id := c.doLine("CLIENT ID")
	c.startBlocking(t, "BLPOP killed 0")
	if got := other.doLine("CLIENT KILL ID " + id); got != "1" {
		t.Error(got)
	}
	if got := c.read(); !strings.Contains(got, "ended") {
		t.Error(got)
	}
	other.doLine("RPUSH killed a")
	if got := other.doLine("LPOP killed"); got != `"a"` {
		t.Error("the killed client consumed the element; LPOP returned ", got)
	}
}

// A blocked client uses little more memory than an idle client.
func TestBlockedClientMemory(t *testing.T) {
	trials.SkipUnlessSlow(t)
	if testing.Short() {
		t.Skip("short runs use the race detector, which doubles the size of stacks")
	}
	const clients = 1000
	used := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // each garbage collection shrinks a goroutine's stack by at most half
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc + m.StackInuse)
	}
	all, other := make([]net.Conn, clients), connect(t)
	for i := range all {
		all[i] = connect(t).Conn
	}
	before := used()
	for _, c := range all {
		if _, err := c.Write(encode("BLPOP", "memory", "0")); err != nil {
			t.Fatal(err)
		}
	}
	waitUntil(t, func() bool { return strings.Count(other.doLine("CLIENT LIST"), "flags=b") >= clients })
	each := (used() - before) / clients
	t.Log(each, "bytes per blocked client")
	if each > 16<<10 {
		t.Errorf("a blocked client uses %d bytes more than an idle one, want at most 16 KiB", each)
	}
}

// In a pipeline, the commands before a blocking command get their replies immediately, and the commands after
// it wait for it.
func TestPipelineAroundBlockingCommand(t *testing.T) {
	c, other := connect(t), connect(t)
	id := c.doLine("CLIENT ID")
	if _, err := c.Write(slices.Concat(encode("ECHO", "before"), encode("BLPOP", "beside", "0"), encode("ECHO", "behind"))); err != nil {
		t.Fatal(err)
	}
	if got := c.read(); got != `"before"` {
		t.Error(got)
	}
	waitUntil(t, func() bool { return strings.Contains(other.doLine("CLIENT LIST ID "+id), "flags=b") })
	long := strings.Repeat("x", 100_000)
	if err := c.send("ECHO", long); err != nil {
		t.Fatal(err)
	}
	other.doLine("RPUSH beside a")
	for _, want := range []string{`["beside" "a"]`, `"behind"`, `"` + long + `"`} {
		if got := c.read(); got != want {
			t.Errorf("%.50s, want %.50s", got, want)
		}
	}
}

// A client stays blocked when its key is written with a different data type.
func TestStaysBlockedOnOtherTypes(t *testing.T) {
	c, other := connect(t), connect(t)
	c.startBlocking(t, "BZPOPMIN through 0")
	for _, s := range []string{"SET through x", "DEL through", "SADD through x", "DEL through", "ZADD through 1 a"} {
		other.doLine(s)
	}
	if got := c.read(); got != `["through" "a" "1"]` {
		t.Error(got)
	}
}
