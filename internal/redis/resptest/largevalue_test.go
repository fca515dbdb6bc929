package resptest

import (
	"encoding/binary"
	"hash/crc32"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// A procedure loads a large string only when a command needs its bytes, which may be after other commands have changed the key.
func TestLargeValueIsLoadedOnDemand(t *testing.T) {
	set := step{"SET {KEY} " + strings.Repeat("x", 9999) + "y", "OK", ""}
	readAfter := func(commands, want string) step {
		const read = `return {redis.call('strlen', k), redis.call('getrange', k, -2, -1), redis.call('strlen', k)}`
		return step{`EVAL "local k = '{KEY}'; ` + commands + " " + read + `" 1 {KEY}`, want, ""}
	}
	testBothProtocols(t, []step{
		set,
		{"OBJECT ENCODING {KEY}", `"raw"`, ""},
		readAfter("redis.call('expire', k, 1000)", `[10000 "xy" 10000]`),
		readAfter("redis.call('persist', k); redis.pcall('incr', k)", `[10000 "xy" 10000]`),
		readAfter("redis.call('rename', k, k .. 2); redis.call('rename', k .. 2, k)", `[10000 "xy" 10000]`),
		readAfter("redis.call('append', k, 'z')", `[10001 "yz" 10001]`),
		readAfter("redis.call('get', k); redis.call('set', k, '')", `[0 "" 0]`),
		set,
		readAfter("redis.call('del', k)", `[0 "" 0]`),
		set,
		readAfter("redis.call('del', k); redis.call('incr', k)", `[1 "1" 1]`),
	})
}

const valueTooLarge = "ERR string exceeds maximum allowed size: max-value is 1048576 bytes"

func TestStringsGrowOnlyToMaxValue(t *testing.T) {
	testAllModes(t, []step{
		{"SETRANGE KEY 1048574 x", "1048575", ""},
		{"APPEND KEY yz", valueTooLarge, ""},
		{"APPEND KEY y", "1048576", ""},
		{"APPEND KEY z", valueTooLarge, ""},
		{"SETRANGE KEY 1048575 yz", valueTooLarge, ""},
		{"SETBIT KEY 8388608 1", valueTooLarge, ""},
		{"BITFIELD KEY SET u2 8388607 3", valueTooLarge, ""},
		{"BITFIELD KEY SET u8 8388600 97", "[121]", ""},
		{"SETBIT KEY 8388607 0", "1", ""},
		{"GETRANGE KEY 1048574 -1", "\"x`\"", ""},
	})
	c, key := connect(t), t.Name()
	c.expect(t, "MULTI", "OK")
	c.expect(t, "SETRANGE "+key+" 1048576 x", "QUEUED")
	c.expect(t, "STRLEN "+key, "QUEUED")
	c.expect(t, "EXEC", "["+valueTooLarge+" 0]")
}

func TestArgumentsAreLimitedToMaxValue(t *testing.T) {
	lines := []string{
		"SET KEY %", "SET KEY % NX", "SETEX KEY 9 %", "GETSET KEY %", "MSET KEY %", "HSET KEY f %", "HSET KEY % v", "SADD KEY %",
		"ZADD KEY 1 %", "RPUSH KEY %", "XADD KEY * f %",
	}
	steps := make([]step, 0, len(lines)+1)
	for _, line := range lines {
		steps = append(steps, step{strings.Replace(line, "%", strings.Repeat("x", maxValue+1), 1), valueTooLarge, ""})
	}
	testAllModes(t, append(steps, step{"EXISTS KEY", "0", ""}))

	c, key := connect(t), t.Name()
	const script = "return redis.pcall('SET', KEYS[1], string.rep('x', ARGV[1]))"
	if got := c.do("EVAL", script, "1", key, "2000000"); got != valueTooLarge {
		t.Errorf("a script that builds a value above the limit: %s", got)
	}
	if got := c.do("EVAL", script, "1", key, strconv.Itoa(maxValue)); got != "OK" {
		t.Fatalf("a script that builds a value at the limit: %s", got)
	}
	c.expect(t, `EVAL "return redis.call('RESTORE', KEYS[1], 0, redis.call('DUMP', KEYS[1]), 'REPLACE')" 1 `+key, "OK")
	c.expect(t, "STRLEN "+key, strconv.Itoa(maxValue))
}

// A payload can come from a cluster with a higher max-value.
func TestRestoreObeysMaxValue(t *testing.T) {
	c, key, large := connect(t), t.Name(), strings.Repeat("x", maxValue+1)
	c.expect(t, "SET "+key+" old", "OK")
	for _, part := range []struct {
		kind       kv.ItemKind
		name, data string
	}{{0, "", large}, {kv.ItemHash, "f", large}, {kv.ItemHash, large, "v"}, {kv.ItemSet, large, ""}, {kv.ItemList, "", large}} {
		payload := wire.AppendString(wire.AppendString(append([]byte("STARLING\x01"), byte(part.kind)), part.name), part.data)
		payload = binary.BigEndian.AppendUint32(payload, crc32.ChecksumIEEE(payload))
		if got := c.do("RESTORE", key, "0", string(payload), "REPLACE"); got != valueTooLarge {
			t.Errorf("RESTORE of a large part of kind %d: %.100s", part.kind, got)
		}
		c.expect(t, "GET "+key, `"old"`)
	}
}
