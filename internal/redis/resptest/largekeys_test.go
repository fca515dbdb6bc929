package resptest

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
)

// These tests compare the commands that read only a part of a large key with results that come from reading all of it.

func splitReply(reply string) []string { return strings.Fields(strings.Trim(reply, "[]")) }

func TestIntersectionsAndDifferencesMatchListings(t *testing.T) {
	trials.SkipUnlessSlow(t)
	skipIfShort(t)
	c := connect(t)
	for _, prefix := range []string{"{algebra}", "algebra:"} { // at the home, and on the client's node
		sets := map[string][]string{}
		for step, size := range []int{2200, 1050, 65, 64, 3, 0} {
			key := fmt.Sprint(prefix, size)
			members, scored := []string{"SADD", key}, []string{"ZADD", key + "z"}
			for i := range size {
				name := strconv.Itoa(i * (2*step + 1))
				if i < 2 {
					name = strings.Repeat("5", 3000*i) // these two names are stored in another form
				}
				members, scored = append(members, name), append(scored, "3", name)
			}
			c.do(members...)
			c.do(scored...)
			sets[key] = splitReply(c.do("SMEMBERS", key))
		}
		for a := range sets {
			for b := range sets {
				if a != b {
					c.checkAlgebra(t, a, b, sets)
				}
			}
		}
	}
	c.expect(t, "SET {algebra}text v", "OK")
	c.expect(t, "SINTER {algebra}0 {algebra}2200 {algebra}text", "WRONGTYPE.*")
	c.expect(t, "SINTERSTORE {algebra}2200 {algebra}2200 {algebra}1050 {algebra}3", "3")
	c.expect(t, "SCARD {algebra}2200", "3")
}

func (c *conn) checkAlgebra(t *testing.T, a, b string, sets map[string][]string) {
	t.Helper()
	var common, scored, rest []string
	for _, name := range sets[a] {
		if _, found := slices.BinarySearch(sets[b], name); found {
			common, scored = append(common, name), append(scored, name, `"17"`)
		} else {
			rest = append(rest, name)
		}
	}
	for format, want := range map[string]any{
		"SINTER %s %s": common, "ZINTER 2 %s %sz WEIGHTS 2 5 WITHSCORES": scored, "SDIFF %s %s": rest, "ZDIFF 2 %sz %sz": rest,
		"SINTERCARD 2 %s %s": len(common), "SINTERCARD 2 %s %s LIMIT 2": min(len(common), 2),
		"ZINTERCARD 2 %sz %s LIMIT 131": min(len(common), 131),
	} {
		if got := c.doLine(fmt.Sprintf(format, a, b)); got != fmt.Sprint(want) {
			t.Errorf("%s: %.80s, want %.80s", fmt.Sprintf(format, a, b), got, fmt.Sprint(want))
		}
	}
}

func TestSamplesOfLargeSetAreCompleteAndEven(t *testing.T) {
	skipIfShort(t)
	c := connect(t)
	c.expect(t, repeatArgs("SADD sampled", 800, "a%[1]d gone%[1]d z%[1]d"), "2400")
	c.expect(t, repeatArgs("SREM sampled", 800, "gone%d"), "800")
	check := func(reply string, size int, halves ...string) {
		t.Helper()
		first, second := strings.Count(reply, `"`+halves[0]), strings.Count(reply, `"`+halves[1])
		distinct := len(slices.Compact(slices.Sorted(slices.Values(splitReply(reply)))))
		if distinct != size || first+second != size || min(first, second) < size/4 {
			t.Errorf("a sample of %d has %d distinct members, with %d and %d of %q", size, distinct, first, second, halves)
		}
	}
	check(c.doLine("SRANDMEMBER sampled 200"), 200, "a", "z")
	check(c.doLine("SRANDMEMBER sampled 201"), 201, "a", "z")
	if got := splitReply(c.doLine("SRANDMEMBER sampled -200")); len(got) != 200 {
		t.Errorf("a sample with repetitions has %d members, want 200", len(got))
	}
	const swap = "for i=0,799 do redis.call('srem',KEYS[1],'a'..i) redis.call('sadd',KEYS[1],'new'..i,'z'..i) end " +
		"return redis.call('spop',KEYS[1],200)"
	for _, key := range []string{"sampled", "sampled:new"} {
		check(c.do("EVAL", swap, "1", key), 200, "new", "z")
		c.expect(t, "SCARD "+key, "1400")
	}
}

func TestCountsAndRanksOmitHiddenMembers(t *testing.T) {
	skipIfShort(t)
	c := connect(t)
	for i, removal := range []string{"PEXPIRE %s 1", "ZREMRANGEBYRANK %s 0 -1", "ZREMRANGEBYSCORE %s -inf +inf", "ZREMRANGEBYLEX %s - +"} {
		key := fmt.Sprint("hidden", i)
		c.expect(t, repeatArgs("ZADD "+key, 1400, "0 m%d"), "1400")
		c.expect(t, fmt.Sprintf(removal, key), []string{"1", "1400"}[min(i, 1)])
		waitUntil(t, func() bool { return c.do("EXISTS", key) == "0" })
		c.expect(t, repeatArgs("ZADD "+key, 200, "%[1]d m%[1]d0"), "200")
		c.expect(t, "ZREM "+key+" m10 m11", "1")
		c.expect(t, "ZCARD "+key, "199")
		c.expect(t, "ZRANK "+key+" m1500", "149")
		c.expect(t, "ZRANGE "+key+" 149 149", `["m1500"]`)
	}
}

func TestDBSizeMatchesListing(t *testing.T) {
	c := connect(t)
	for _, line := range []string{
		"SELECT 11", "FLUSHDB", "MSET text v deleted v", "DEL deleted", "RPUSH list a", "XADD stream * f v", "HSET emptied f v",
		"HDEL emptied f", "SET expired v PX 1", "SADD reused a", "SADD unused a", "PEXPIRE reused 1", "PEXPIRE unused 1",
	} {
		c.doLine(line)
	}
	waitUntil(t, func() bool { return c.doLine("EXISTS expired reused unused") == "0" })
	for _, line := range []string{"SADD reused b", "SADD unused b", "SREM unused b", "EXPIRE list 1000"} {
		c.doLine(line)
	}
	httpRequest(t, "POST", "/v1/hash/redis-11~one/text", "", `{"set": {"second": "type"}}`)
	c.expect(t, "KEYS *", `["list" "reused" "stream" "text"]`)
	c.expect(t, "DBSIZE", "4")
	c.expect(t, "FLUSHDB", "OK")
	c.expect(t, "DBSIZE", "0")
}

func TestLengthOfLargeValue(t *testing.T) {
	testAllModes(t, []step{
		{"SETRANGE KEY 99999 x", "100000", ""}, {"STRLEN KEY", "100000", ""}, {`SET KEY ""`, "OK", ""}, {"STRLEN KEY", "0", ""},
	})
}
