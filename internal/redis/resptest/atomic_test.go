package resptest

import (
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node"
)

// startOwnNode starts a node for a test whose data would disturb the others.
func startOwnNode(t *testing.T) *node.Node {
	t.Helper()
	n, err := node.Start(t.Context(), nodeConfig(t.TempDir()), zap.NewNop())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
	if err := awaitReady(n.RedisAddress()); err != nil {
		t.Fatal(err)
	}
	return n
}

// readWhileWriting repeats read commands while another client repeats write commands. Each key of reads is a
// read command, and its value lists the allowed replies. Any other reply fails the test. All writes run once
// before any read starts.
func readWhileWriting(t *testing.T, db string, writes []string, reads map[string][]string) {
	t.Helper()
	writer := connect(t)
	write := func() {
		for _, line := range writes {
			if got := writer.doLine(line); strings.HasPrefix(got, "ERR") || strings.HasPrefix(got, "WRONGTYPE") {
				t.Errorf("%.80s: %s", line, got)
			}
		}
	}
	writer.doLine("SELECT " + db)
	write()
	written := make(chan struct{})
	var readers sync.WaitGroup
	for line, allowed := range reads {
		reader := connect(t)
		reader.doLine("SELECT " + db)
		readers.Go(func() {
			for {
				if got := reader.doLine(line); !slices.Contains(allowed, got) {
					t.Errorf("%.80s: %.200s, want one of %.200q", line, got, allowed)
					return
				}
				select {
				case <-written:
					return
				default:
				}
			}
		})
	}
	for range trials.Of(60) {
		write()
	}
	close(written)
	readers.Wait()
}

func TestSetReplacesCollectionAtomically(t *testing.T) {
	for _, set := range []string{"SET over v", "SET over v EX 1000", "SETEX over 1000 v", "PSETEX over 1000000 v", "MSET over v elsewhere v"} {
		writes := make([]string, 0, 4)
		for _, fill := range []string{"'rpush', KEYS[1], 1", "'hset', KEYS[1], 1, 1"} {
			writes = append(writes, `EVAL "redis.call('del', KEYS[1]) redis.call(`+fill+`)" 1 over`, set)
		}
		readWhileWriting(t, "0", writes, map[string][]string{`EVAL_RO "return redis.call('exists', KEYS[1])" 1 over`: {"1"}})
	}
	testAllModes(t, []step{
		{"SADD KEY a", "1", ""},
		{"SETEX KEY 1000 v", "OK", ""},
		{"TTL KEY", "~1000", ""},
		{"SCARD KEY", "WRONGTYPE Operation against a key holding the wrong kind of value", ""},
	})
}

// In a database whose keys all form one atomic group, a key that is being renamed is listed exactly once, and
// cannot escape FLUSHDB.
func TestCommandsOnAllKeysAreAtomic(t *testing.T) {
	c, renamer := connect(t), connect(t)
	for _, line := range []string{"SELECT 11", "FLUSHDB", "SET a v"} {
		c.doLine(line)
	}
	renames := []string{"RENAME a b", "RENAME b a"}
	readWhileWriting(t, "11", renames, map[string][]string{"DBSIZE": {"1"}, "KEYS *": {`["a"]`, `["b"]`}})
	renamer.doLine("SELECT 11")
	for range 20 {
		c.doLine("SET a v")
		var renaming sync.WaitGroup
		renaming.Go(func() {
			for i := 0; i < 50 && renamer.doLine(renames[i%2]) == "OK"; i++ {
				continue
			}
		})
		flushed := c.doLine("FLUSHDB")
		renaming.Wait()
		if left := c.doLine("EXISTS a b"); flushed != "OK" || left != "0" {
			t.Fatalf("FLUSHDB replied %s and left %s keys", flushed, left)
		}
	}
}

func TestReadsOfSeveralKeysAreAtomic(t *testing.T) {
	for db, tag := range map[string]string{slotDB: "{torn}", "0": "torn:"} {
		named := strings.NewReplacer("@", tag).Replace
		swap := `EVAL "for i = 1, #KEYS, 2 do redis.call('rename', KEYS[i], KEYS[i+1]) end" 6 `
		c := connect(t)
		for _, line := range []string{"SELECT " + db, "SET @a v", "SADD @s m", "ZADD @y 1 m"} {
			c.doLine(named(line))
		}
		reads := map[string][]string{}
		for line, allowed := range map[string][]string{
			"EXISTS @a @b": {"1"}, "TOUCH @a @b": {"1"}, "MGET @a @b": {`["v" nil]`, `[nil "v"]`},
			"SINTER @s @t": {"[]"}, "SINTERCARD 2 @s @t": {"0"}, "SUNION @s @t": {`["m"]`}, "SDIFF @s @s @t": {"[]"},
			"ZINTER 2 @y @z": {"[]"}, "ZINTERCARD 2 @y @z": {"0"}, "ZUNION 2 @y @z WITHSCORES": {`["m" "1"]`}, "ZDIFF 2 @y @y": {"[]"},
		} {
			reads[named(line)] = allowed
		}
		readWhileWriting(t, db, []string{named(swap + "@a @b @s @t @y @z"), named(swap + "@b @a @t @s @z @y")}, reads)
	}
}

// A command that would block its database for too long is refused, unless it can be atomic without that.
func TestCommandsOnVeryManyKeys(t *testing.T) {
	skipUnlessSlow(t)
	c := connectTo(t, startOwnNode(t).RedisAddress())
	c.doLine("SELECT 2")
	for i := range 21 {
		c.expect(t, repeatArgs("MSET", 5000, strconv.Itoa(i)+":%d v"), "OK")
	}
	c.expect(t, repeatArgs("EXISTS", 100_001, "0:%d"), "5000")
	c.expect(t, "KEYS *", "ERR the command cannot visit more than 100,000 keys atomically: use SCAN.*")
	c.expect(t, "KEYS 7:4999*", `["7:4999"]`)
	c.doLine("SELECT 0")
	c.expect(t, "SET spared v", "OK")
	c.expect(t, "FLUSHALL", "ERR the database is too large to be emptied atomically.*")
	c.expect(t, "DEL spared", "1")
	c.doLine("SELECT 2")
	c.expect(t, "FLUSHDB", "ERR the database is too large to be emptied atomically.*starling bucket delete redis-2~one --with-keys")
	c.expect(t, "DBSIZE", "105000")
}

// A read of so many keys is first tried without blocking their group.
func TestReadOfVeryManyKeys(t *testing.T) {
	skipIfShort(t)
	c := connect(t)
	c.doLine("MSET {many}0 v {many}10000 v")
	c.expect(t, repeatArgs("EXISTS", 10_001, "{many}%d"), "2")
}

// GETEX and PERSIST change the expiry of the value that they read, never that of a value written
// concurrently.
func TestExpiryChangesAreAtomic(t *testing.T) {
	setter, other := connect(t), connect(t)
	for range 100 {
		setter.doLine("SET racing old")
		_ = other.send("GETEX", "racing", "EX", "1000")
		setter.doLine("SET racing new")
		if got := other.read(); got == `"old"` && setter.doLine("TTL racing") != "-1" {
			t.Fatal("GETEX returned the old value, and gave the new one an expiry")
		}
		setter.doLine("SET racing v EX 1000")
		_ = other.send("PERSIST", "racing")
		if got := setter.doLine("PERSIST racing") + other.read(); got != "01" && got != "10" {
			t.Fatalf("two concurrent PERSISTs returned %s", got)
		}
	}
}

func TestFailedXReadGroupChangesNothing(t *testing.T) {
	const none = "[0 nil nil nil]" //nolint:dupword // the reply of XPENDING for an empty group
	for db, first := range map[string]string{slotDB: "{tagged}a", "8": "together:a"} {
		c := connect(t)
		named := strings.NewReplacer("@", strings.TrimSuffix(first, "a")).Replace
		for _, line := range []string{
			"SELECT " + db, "XADD @a 1 f v", "XGROUP CREATE @a g 0", "XGROUP CREATE @b g 0 MKSTREAM", "SET @text v",
		} {
			c.doLine(named(line))
		}
		for streams, want := range map[string]string{
			"@a @missing > >": "NOGROUP .*", "@a @text > >": "WRONGTYPE .*", "@a @b > nonsense": "ERR Invalid stream ID.*",
			"@a @b > $": "ERR The .*",
		} {
			read := named("XREADGROUP GROUP g ann STREAMS " + streams)
			c.expect(t, read, want)
			c.expect(t, strings.Replace(read, "STREAMS", "BLOCK 0 STREAMS", 1), want)
			c.doLine("MULTI")
			c.doLine(read)
			c.expect(t, "EXEC", "["+want+"]")
			if db == "8" {
				c.expect(t, `EVAL "return redis.pcall(unpack(ARGV)).err and 'failed'" 0 `+read, `"failed"`)
			}
			c.expect(t, "XPENDING "+first+" g", none)
			c.expect(t, "XINFO CONSUMERS "+first+" g", "[]")
		}
		c.expect(t, named("XREADGROUP GROUP g ann STREAMS @a @a @b > > >"), named(`[["@a" [["1-0" ["f" "v"]]]]]`))
		c.expect(t, "XPENDING "+first+" g", `[1 "1-0" "1-0" [["ann" "1"]]]`)
	}
}

func TestFailedXGroupCreateChangesNothing(t *testing.T) {
	testBothProtocols(t, []step{
		{"MULTI", "OK", ""},
		{"XGROUP CREATE KEY g nonsense MKSTREAM", "QUEUED", ""},
		{"EXISTS KEY", "QUEUED", ""},
		{"EXEC", "[ERR Invalid stream ID specified as stream command argument 0]", ""},
	})
}

func TestScriptListsKeys(t *testing.T) {
	const count = 1100 // more keys than one page of a listing holds
	c := connect(t)
	c.doLine("SELECT " + slotDB)
	c.expect(t, `EVAL "return redis.call('keys', '*')" 0`, "ERR a script can list keys only .*"+useOneGroup+".*")
	c.doLine("SELECT 12")
	c.expect(t, repeatArgs("MSET other v", count, "k:%04d v"), "OK")
	c.doLine("DEL k:0500")
	c.doLine("HSET k:hash f v")
	const change = "redis.call('del', 'k:0000', 'k:1099', 'k:hash') redis.call('rpush', 'k:0999x', 1) redis.call('sadd', 'k:set', 1) " +
		"redis.call('get', 'k:absent') redis.call('get', 'k:0001') "
	for script, want := range map[string]string{
		"return #redis.call('keys', 'k:*')":                                   strconv.Itoa(count),
		"return redis.call('dbsize')":                                         strconv.Itoa(count + 1),
		"return redis.call('scan', 0, 'type', 'hash')":                        `["0" ["k:hash"]]`,
		"return #redis.call('scan', 0, 'match', 'k:[01]*')[2]":                strconv.Itoa(count - 1),
		change + "error({err = 'SAW ' .. #redis.call('keys', 'k:*')})":        "SAW " + strconv.Itoa(count-1) + ".*",
		change + "error({err = 'SAW ' .. redis.call('keys', 'k:099?x')[1]})":  "SAW k:0999x.*",
		change + "error({err = 'SAW ' .. redis.call('keys', 'k:[a-z]*')[1]})": "SAW k:set.*",
		"return redis.call('flushall')":                                       "ERR This Redis command is not allowed from script.*",
	} {
		c.expect(t, "EVAL "+strconv.Quote(script)+" 0", want)
	}
	c.expect(t, `EVAL "redis.call('flushdb') redis.call('set', 'last', 1) return redis.call('randomkey')" 0`, `"last"`)
	c.expect(t, "KEYS *", `["last"]`)
	c.doLine("DEL last")
}

// As in Redis Cluster, the key "name" is in the same atomic group as the keys with the hash tag "{name}".
func TestKeyGroupsWithItsHashTag(t *testing.T) {
	testBothProtocols(t, []step{
		{"SELECT " + slotDB, "OK", ""},
		{`EVAL "redis.call('hset', 'KEY', 'owner', 1) return redis.call('incr', 'turns:{KEY}')" 2 KEY turns:{KEY}`, "1", ""},
		{`EVAL "return redis.call('incr', 'turns:{KEY}')" 1 KEY`, "2", ""},
		{"RENAME turns:{KEY} KEY", "OK", ""},
		{"RPUSH {KEY}:list a", "1", ""},
		{"MGET KEY turns:{KEY}", `["2" nil]`, ""},
		{"DEL KEY", "1", ""},
		{"keys *KEY*", `["{KEY}:list"]`, ""},
	})
	c := connect(t)
	c.doLine("SELECT " + slotDB)
	c.doLine("SET moving v")
	readWhileWriting(t, slotDB, []string{"RENAME moving x:{moving}", "RENAME x:{moving} moving"},
		map[string][]string{"EXISTS moving x:{moving}": {"1"}})
}

// Each Redis database is stored in a bucket. If Starling 0.3 created that bucket, the database must keep
// using it. In such a bucket, keys can change together atomically only if each name contains the same {tag}.
// So "name" and "x:{name}" cannot, although they can in newer buckets.
func TestExistingDatabaseKeepsItsGroups(t *testing.T) {
	c := connect(t)
	c.doLine("SELECT 7") // select the database before its bucket exists
	status, reply := httpRequest(t, http.MethodPut, "/v1/buckets/redis-7~tag", "", `{"policy":"lww","home":true}`)
	if status >= 300 {
		t.Fatal(status, reply)
	}
	c.expect(t, "SET name v", "OK")
	c.expect(t, "RENAME name x:{name}", "CROSSSLOT these keys are not in one group.*")
	c.expect(t, `EVAL "return redis.call('get', 'x:{name}')" 1 name`, "ERR a script can access only the one key.*")
	if status, _ := httpRequest(t, http.MethodGet, "/v1/buckets/redis-7~one", "", ""); status != http.StatusNotFound {
		t.Error("the database has a second bucket:", status)
	}
}

// An admin may create a database's bucket without making it linearizable. If its name promises key groups, the database refuses
// all commands. Otherwise it refuses scripts, transactions and other commands that need a home. The errors name the remedy.
func TestBucketWithoutHomes(t *testing.T) {
	trials.SkipUnlessSlow(t)
	n := startOwnNode(t)
	for db, name := range map[string]string{"1": "redis-1~slot", "2": "redis-2", "8": "redis-8~one"} {
		adminRequest(t, http.MethodPut, n.AdminURL()+"/v1/buckets/"+name, secret.AdminToken(nodeSecret), `{"policy":"lww"}`, &struct{}{})
		c := connectTo(t, n.RedisAddress())
		c.expect(t, "SELECT "+db, "OK")
		if db != "2" {
			c.expect(t, "SET a 1", "ERR .*starling bucket set "+name+" --policy lww --home.*")
			continue
		}
		c.expect(t, "SET a 1", "OK")
		c.expect(t, "MSET a 2 b 2", "CROSSSLOT .*")
		c.expectTransaction(t, "INCR a; INCR a", "ERR transactions need .*starling bucket set redis-2 --home")
		c.expectTransaction(t, "INCR a", "[2]")
		c.expect(t, "FLUSHDB", "OK")
		c.expect(t, "DBSIZE", "0")
		const needsHomes = "ERR this command needs .*starling bucket set redis-2 --home"
		const script = `EVAL "return redis.call('incr', KEYS[1])" 1 a`
		c.expect(t, script, needsHomes)
		c.expect(t, "SET a 5 NX", needsHomes)
		c.expect(t, "INCR a", "1")
		adminRequest(t, http.MethodPut, n.AdminURL()+"/v1/buckets/"+name, secret.AdminToken(nodeSecret),
			`{"policy":"lww","home":true}`, &struct{}{})
		c.expect(t, script, "2")
	}
}
