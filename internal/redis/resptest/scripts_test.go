package resptest

import (
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/redis/lua"
)

func TestScripts(t *testing.T) {
	for _, protocol := range []string{"2", "3"} {
		c := connect(t)
		c.doLine("HELLO " + protocol)
		for _, s := range []struct{ ask, want string }{ // for an error, want is a prefix of the reply
			{"SELECT " + slotDB, "OK"},
			{"DEL s:a", ""},
			{"DEL s:h", ""},
			{"DEL s:u", ""},
			{`EVAL "return 1" 0`, "1"},
			{`EVAL "return {KEYS[1], ARGV[1], ARGV[2]}" 1 s:a b c`, `["s:a" "b" "c"]`},
			{`EVAL "return redis.call('get', KEYS[1])" 1 s:a`, "nil"},
			{`EVAL "redis.call('set', KEYS[1], ARGV[1]) return redis.call('get', KEYS[1])" 1 s:a 7`, `"7"`},
			{"GET s:a", `"7"`},
			{`EVAL "redis.call('set', KEYS[1], 'x') error('no')" 1 s:a`, "ERR user_script:1: no script: "},
			{"GET s:a", `"7"`},
			{
				`EVAL "redis.call('set', KEYS[1], 'x') while true do end" 1 s:a`,
				"ERR the script was stopped because it exceeded the limit of 200000 instructions",
			},
			{"GET s:a", `"7"`},
			{`EVAL "return redis.call('hget', KEYS[1], 'f')" 1 s:a`, "WRONGTYPE Operation against a key"},
			{`EVAL "redis.call('hset', KEYS[1], 'a', 1, 'b', 2) return redis.call('hget', KEYS[1], 'b')" 1 s:h`, `"2"`},
			{"HGET s:h a", `"1"`},
			{`EVAL "return redis.call('set', 's:u', 5)" 0`, "OK"}, // the script uses a key that it did not declare
			{"GET s:u", `"5"`},
			{`EVAL "redis.call('get', 's:u') return redis.call('get', 's:a')" 0`, "ERR redis-4~slot/s:a is in another group"},
			{`EVAL "return redis.call('get', 's:u')" 1 s:a`, "ERR redis-4~slot/s:u is in another group"},
			{`EVAL "return 1" 2 s:a s:b`, "CROSSSLOT these keys are not in one group"},
			{`EVAL "return 1" x`, "ERR value is not an integer"},
			{`EVAL "return 1" -1`, "ERR Number of keys can't be negative"},
			{`EVAL "return 1" 1`, "ERR Number of keys can't be greater than number of args"},
			{`EVAL "return (" 0`, "ERR Error compiling script"},
			{`EVAL_RO "return redis.call('get', KEYS[1])" 1 s:a`, `"7"`},
			{`EVAL_RO "return redis.call('set', KEYS[1], 1)" 1 s:a`, "ERR Write commands are not allowed from read-only scripts"},
			{`EVAL "return redis.call('select', 1)" 0`, "ERR This Redis command is not allowed from script"},
			{`EVAL "return redis.call('eval', 'return 1', 0)" 0`, "ERR This Redis command is not allowed from script"},
			{"SCRIPT FLUSH", "OK"},
			{"EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", "NOSCRIPT No matching script. Please use EVAL."},
			{`SCRIPT LOAD "return 1"`, `"e0e1f9fabfc9d4800c877a703b823ac0578ff8db"`},
			{"EVALSHA E0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", "1"},
			{"SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db e0", "[1 0]"},
			{"SCRIPT KILL", "NOTBUSY No scripts in execution right now."},
		} {
			isError := strings.Contains(s.want, " ") && s.want[0] != '['
			if got := c.doLine(s.ask); got != s.want && s.want != "" && (!isError || !strings.HasPrefix(got, s.want)) {
				t.Errorf("RESP%s: %s: %s, want %s", protocol, s.ask, got, s.want)
			}
		}
	}
}

// TestLockScripts runs the commands and the release script of redis-py's lock.
func TestLockScripts(t *testing.T) {
	c := connect(t)
	release := `local token = redis.call('get', KEYS[1])
		if not token or token ~= ARGV[1] then return 0 end
		redis.call('del', KEYS[1]) return 1`
	for _, s := range []struct {
		args []string
		want string
	}{
		{[]string{"SET", "lock", "a", "NX", "PX", "60000"}, "OK"},
		{[]string{"SET", "lock", "b", "NX", "PX", "60000"}, "nil"},
		{[]string{"EVAL", release, "1", "lock", "b"}, "0"},
		{[]string{"EVAL", release, "1", "lock", "a"}, "1"},
		{[]string{"SET", "lock", "b", "NX", "PX", "60000"}, "OK"},
	} {
		if got := c.do(s.args...); got != s.want {
			t.Errorf("%s: %s, want %s", strings.Join(s.args[:1], " "), got, s.want)
		}
	}
}

// A script's write buffer is not safe for concurrent use, so a command that names one key many times must not
// read it in parallel.
func TestScriptNamesItsKeyOften(t *testing.T) {
	c := connect(t)
	for _, command := range []string{"EXISTS", "MGET"} {
		source := "local k = {} for i = 1, 100 do k[i] = KEYS[1] end redis.call('" + command + "', unpack(k)) return 1"
		for range 50 {
			if got := c.do("EVAL", source, "1", t.Name()); got != "1" {
				t.Fatalf("%s: %s", command, got)
			}
		}
	}
}

func TestScriptScans(t *testing.T) {
	skipIfShort(t)
	c := connect(t)
	fill := append(make([]string, 0, 3002), "HSET", t.Name())
	for i := range 1500 {
		fill = append(fill, strconv.Itoa(i), "x")
	}
	c.do(fill...)
	scan := "local r = redis.call('HSCAN', KEYS[1], ARGV[1]) return {r[1], #r[2]}"
	if got := c.do("EVAL", scan, "1", t.Name(), "0"); got != `["0" 3000]` {
		t.Error(got)
	}
	if got := c.do("EVAL", scan, "1", t.Name(), "7"); !strings.HasPrefix(got, "ERR invalid cursor") {
		t.Error(got)
	}
}

func TestScriptCatchesWrongType(t *testing.T) {
	c := connect(t)
	c.do("SET", t.Name(), "milk")
	for _, command := range []string{"'HGET', KEYS[1], 'a'", "'HSET', KEYS[1], 'a', 'b'", "'SADD', KEYS[1], 'a'"} {
		if got := c.do("EVAL", "return 'caught '..redis.pcall("+command+").err", "1", t.Name()); !strings.HasPrefix(got, `"caught WRONGTYPE `) {
			t.Errorf("%s: %s", command, got)
		}
	}
}

// A client may pipeline EVALSHA right after the EVAL that loads the script.
func TestPipelinedEvalThenEvalSHA(t *testing.T) {
	c := connect(t)
	for i := range 50 {
		source := "return " + strconv.Itoa(i) + " + 0"
		if _, err := c.Write(append(encode("EVAL", source, "1", "a"), encode("EVALSHA", lua.SHA(source), "1", "b")...)); err != nil {
			t.Fatal(err)
		}
		if first, second := c.read(), c.read(); first != second {
			t.Fatalf("%s, then %s", first, second)
		}
	}
}
