package resptest

import (
	"slices"
	"strconv"
	"strings"
	"testing"
)

const useOneGroup = "in standalone mode, move the database to a bucket that ends in ~one with starling bucket copy"

const errNotOneGroup = "CROSSSLOT these keys are not in one group, so they cannot be used together atomically: " + useOneGroup +
	", or put the same {tag} in all key names"

// Commands on several keys work if the keys are in one atomic group. By default, all keys of a database are.
func TestSeveralKeys(t *testing.T) {
	testBothProtocols(t, []step{
		{"SELECT " + slotDB, "OK", ""},
		{"SET KEY-a 1", "OK", ""},
		{"RENAME KEY-a KEY-b", errNotOneGroup, ""},
		{"SET {KEY}a 1 EX 1000", "OK", ""},
		{"RENAME {KEY}a {KEY}b", "OK", ""},
		{"GET {KEY}b", `"1"`, ""},
		{"TTL {KEY}b", "~1000", ""},
		{"EXISTS {KEY}a", "0", ""},
		{"SELECT 0", "OK", ""},
		{"MSET KEY-a 1 KEY-b 2", "OK", ""},
		{"MGET KEY-a KEY-b", `["1" "2"]`, ""},
		{"MSETNX KEY-b 3 KEY-c 3", "0", ""},
		{"MSETNX KEY-c 3 KEY-d 4", "1", ""},
		{"RENAMENX KEY-a KEY-b", "0", ""},
		{"RENAME KEY-a KEY-b", "OK", ""},
		{"RENAME KEY-a KEY-b", "ERR no such key", ""},
		{"GET KEY-b", `"1"`, ""},
		{"COPY KEY-b KEY-c", "0", ""},
		{"COPY KEY-b KEY-c REPLACE", "1", ""},
		{"GET KEY-c", `"1"`, ""},
		{"DEL KEY-b KEY-c KEY-x", "2", ""},
		{"SADD KEY-s a b c", "3", ""},
		{"SADD KEY-t b", "1", ""},
		{"SMOVE KEY-s KEY-t a", "1", ""},
		{"SMOVE KEY-s KEY-t a", "0", ""},
		{"SDIFFSTORE KEY-u KEY-s KEY-t", "1", ""},
		{"SMEMBERS KEY-u", `["c"]`, `~["c"]`},
		{"SUNIONSTORE KEY-s KEY-t KEY-s", "3", ""},
		{"SINTERSTORE KEY-s KEY-x KEY-t", "0", ""},
		{"EXISTS KEY-s", "0", ""},
		{"ZADD KEY-z 1 a 2 b 3 c", "3", ""},
		{"ZUNIONSTORE KEY-y 2 KEY-z KEY-t WEIGHTS 2 10", "3", ""},
		{"ZRANGE KEY-y 0 -1 WITHSCORES", `["c" "6" "a" "12" "b" "14"]`, `[["c" 6] ["a" 12] ["b" 14]]`},
		{"ZRANGESTORE KEY-y KEY-z 1 2", "2", ""},
		{"ZRANGE KEY-y 0 -1", `["b" "c"]`, ""},
	})
}

func TestTransactionOnSeveralKeys(t *testing.T) {
	testBothProtocols(t, []step{
		{"WATCH KEY-a KEY-b", "OK", ""},
		{"WATCH KEY-c", "OK", ""},
		{"MULTI", "OK", ""},
		{"INCR KEY-a", "QUEUED", ""},
		{"HSET KEY-h f 1", "QUEUED", ""},
		{"PUBLISH KEY x", "QUEUED", ""},
		{"RENAME KEY-a KEY-b", "QUEUED", ""},
		{"GET KEY-b", "QUEUED", ""},
		{"EXEC", `[1 1 0 OK "1"]`, ""},
		{"WATCH KEY-a KEY-b", "OK", ""},
		{"INCR KEY-b", "2", ""},
		{"MULTI", "OK", ""},
		{"INCR KEY-a", "QUEUED", ""},
		{"EXEC", "nil", ""},
		{"EXISTS KEY-a", "0", ""},
		{
			`EVAL "redis.call('set', ARGV[1], 5) redis.call('incr', ARGV[2]) return redis.call('incr', ARGV[3])" 2 KEY-a KEY-b KEY-a KEY-b KEY-c`,
			"1", "",
		},
		{"MGET KEY-a KEY-b KEY-c", `["5" "3" "1"]`, ""},
		{`EVAL "redis.call('set', 'KEY-a', 6) return redis.call('incr', 'KEY-b')" 0`, "4", ""},
		{"GET KEY-a", `"6"`, ""},
	})
}

// A script's messages are published after its writes are stored.
func TestPublishInScript(t *testing.T) {
	listener, c := connect(t), connect(t)
	listener.doLine("SUBSCRIBE news")
	if got := c.doLine(`EVAL "redis.call('set', KEYS[1], 1) return redis.call('publish', 'news', ARGV[1])" 1 published hello`); got != "0" {
		t.Errorf("the script returned %s", got)
	}
	if got := listener.read(); got != `["message" "news" "hello"]` {
		t.Errorf("the subscriber received %s", got)
	}
}

// A script publishes no message if its writes are discarded, either because the script fails or because a
// watched key aborts its transaction.
func TestNoMessageWithoutChanges(t *testing.T) {
	c, other, listener := connect(t), connect(t), connect(t)
	listener.doLine("SUBSCRIBE dropped")
	c.expect(t, `EVAL "redis.call('publish', 'dropped', 'failed') error('no')" 1 dropped`, "ERR .*")
	c.doLine("WATCH dropped")
	other.doLine("SET dropped 1")
	c.doLine("MULTI")
	c.doLine(`EVAL "redis.call('publish', 'dropped', 'aborted')" 1 dropped`)
	c.expect(t, "EXEC", "nil")
	c.doLine("PUBLISH dropped last")
	if got := listener.read(); got != `["message" "dropped" "last"]` {
		t.Error("the first message is", got)
	}
}

// A database with several key groups refuses everything that spans them, names the remedy, and changes nothing.
func TestSlotDatabaseRefusesSeveralGroups(t *testing.T) {
	c := connect(t)
	for _, line := range []string{"SELECT " + slotDB, "SET a 1", "RPUSH l x", "XADD s 1 f v"} {
		c.doLine(line)
	}
	for _, command := range []string{
		"MSET a 2 b 2", "MGET a b", "DEL a b", "UNLINK a b", "EXISTS a b", "SUNION x y", "ZUNION 2 x y", "PFCOUNT x y", "RENAME a b",
		"BLPOP x l 1", "LMPOP 2 x l LEFT", "XREAD STREAMS s x 0 0", "XREAD BLOCK 1 STREAMS s x 0 0", "WATCH a b", `EVAL "return 1" 2 a b`,
	} {
		c.expect(t, command, "CROSSSLOT .*"+useOneGroup+".*")
	}
	for _, key := range []string{"a", "{tag}a"} {
		c.expect(t, `EVAL "return redis.call('get', 'b')" 1 `+key, "ERR .*"+useOneGroup+".*")
	}
	for commands, want := range map[string]string{
		"SET a 2; SET b 2": "CROSSSLOT .*", "GET a; GET b": "CROSSSLOT .*", "MSET a 2 b 2": "[CROSSSLOT .*]",
		"SET a 2; DBSIZE": errNotAtomic, "FLUSHDB": "[" + errNotAtomic + "]",
	} {
		c.expectTransaction(t, commands, want)
	}
	c.expect(t, "GET a", `"1"`)
	c.expect(t, "EXISTS b", "0")
	c.expect(t, "LLEN l", "1")
	c.expect(t, "DEL a", "1")
}

// The writes of pipelined scripts are committed together. Each script must still get the same reply as if it
// had been sent separately.
func TestPipelinedScripts(t *testing.T) {
	const count = "return redis.call('incr', KEYS[1])"
	fill := func(items int) string {
		return "for i = 1, " + strconv.Itoa(items) + " do redis.call('sadd', KEYS[1] .. ARGV[1], i) end " + count
	}
	c, listener := connect(t), connect(t)
	listener.doLine("SUBSCRIBE series")
	c.doLine("SELECT 8")
	c.doLine("DEL series")
	steps := slices.Repeat([]step{
		{count, "", ""},
		{"redis.call('incr', KEYS[1]) redis.call('publish', 'series', 'failed') error('no')", "ERR ", ""},
		{fill(200), "", ""},
		{fill(200), "", ""}, // too large to share a commit with the previous script
		{"local v = string.rep('x', 1000000) for i = 1, 18 do redis.call('hset', KEYS[1] .. 'h', i, v) end " + count, "ERR ", ""},
		{"not Lua", "ERR Error compiling", ""},
		{"redis.call('publish', 'series', 'stored') " + count, "", ""},
		{"redis.call('incr', KEYS[1]) return string.rep('x', 100000)", `"xxx`, ""},
		{count, "", ""},
	}, 3)
	pipeline := make([]byte, 0, 4096)
	for i, s := range steps {
		pipeline = append(pipeline, encode("EVAL", s.command, "1", "series", strconv.Itoa(i))...)
	}
	if _, err := c.Write(pipeline); err != nil {
		t.Fatal(err)
	}
	stored := 0
	for i, s := range steps {
		if !strings.HasPrefix(s.want, "ERR") {
			stored++
		}
		if got := c.read(); s.want == "" && got != strconv.Itoa(stored) || !strings.HasPrefix(got, s.want) {
			t.Errorf("script %d: %.100s, want %q or %d", i, got, s.want, stored)
		}
		if strings.Contains(s.command, "'stored'") && listener.read() != `["message" "series" "stored"]` {
			t.Errorf("script %d: another message was sent first", i)
		}
	}
}

// A pipeline writes a job and then pushes its ID onto a list. A worker that pops the ID must find the job.
func TestPipelineKeepsTheOrderOfAGroup(t *testing.T) {
	producer, worker := connect(t), connect(t)
	producer.doLine("SELECT 8")
	worker.doLine("SELECT 8")
	const jobs = 100
	var pipeline []byte
	for i := range jobs {
		id := t.Name() + strconv.Itoa(i)
		pipeline = slices.Concat(pipeline, encode("HSET", id, "to", "ann", "about", "milk"), encode("RPUSH", t.Name(), id))
	}
	go func() { _, _ = producer.Write(pipeline) }()
	for i := range jobs {
		id := t.Name() + strconv.Itoa(i)
		if got := worker.do("BLPOP", t.Name(), "10"); !strings.Contains(got, strconv.Quote(id)) {
			t.Fatalf("job %d: %s", i, got)
		}
		if got := worker.do("HGET", id, "about"); got != `"milk"` {
			t.Fatalf("job %d is in the list, but HGET of its hash returned %s", i, got)
		}
	}
	for range 2 * jobs {
		if got := producer.read(); strings.HasPrefix(got, "ERR") {
			t.Error(got)
		}
	}
}

// Commands that fail, or are too large for a batch, get the same replies in a pipeline as when they are sent
// separately.
func TestPipelineWithUnbatchableCommands(t *testing.T) {
	skipIfShort(t)
	many := append(make([]string, 0, 1202), "SADD", "set")
	for i := range 1200 {
		many = append(many, strconv.Itoa(i))
	}
	commands := [][]string{
		many,
		{"SADD", "set", "a", "0"},
		{"INCR", "set"},
		{"SET", "other", strings.Repeat("x", 100_000)},
		{"SCARD", "set"},
		{"GET", "other"},
		{"DEL", "set"},
		{"INCR", "set"},
		{"INCR", "other"},
		{"INCR", "set"},
	}
	want := []string{"1200", "1", "WRONGTYPE", "OK", "1201", `"xxx`, "1", "1", "ERR", "2"}
	for _, db := range []string{"0", slotDB} {
		c := connect(t)
		c.doLine("SELECT " + db)
		c.doLine("DEL set")
		c.doLine("DEL other")
		pipeline := make([]byte, 0, 128<<10)
		for _, words := range commands {
			pipeline = append(pipeline, encode(words...)...)
		}
		go func() { _, _ = c.Write(pipeline) }()
		for i := range commands {
			if got := c.read(); !strings.HasPrefix(got, want[i]) {
				t.Errorf("database %s, %.20v: %.100s, want %s", db, commands[i][:2], got, want[i])
			}
		}
	}
}
