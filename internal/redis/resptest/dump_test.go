package resptest

import (
	"encoding/binary"
	"hash/crc32"
	"strconv"
	"strings"
	"testing"
)

func TestRestoreValidatesPayloads(t *testing.T) {
	seal := func(text string) string {
		return string(binary.BigEndian.AppendUint32([]byte(text), crc32.ChecksumIEEE([]byte(text))))
	}
	c, valid := connect(t), seal("STARLING\x01\x00\x00\x04milk")
	restore := "RESTORE " + t.Name() + " 0 "
	c.expect(t, restore+strconv.Quote(valid), "OK")
	for _, bad := range [][2]string{
		{"\x00\xc0\n\n\x00n\x9fWE\x0e\xaec\xbb", "use starling import"},
		{strings.Replace(valid, "milk", "silk", 1), "damaged"},
		{"STARLING", "damaged"},
		{seal("STARLING\x02\x00\x00\x04milk"), "later release"},
		{seal("STARLING\x01\x00\x00\x09milk"), "Bad data format"},
		{seal("STARLING\x01\x63\x00\x00"), "Bad data format"},
	} {
		c.expect(t, restore+strconv.Quote(bad[0])+" REPLACE", "ERR .*"+bad[1]+".*")
	}
	c.expect(t, "GET "+t.Name(), `"milk"`)
}

func TestSortStaysWithinItsGroup(t *testing.T) {
	testAllModes(t, []step{
		{"RPUSH {KEY}l a b", "2", ""},
		{"MSET {KEY}a 2 {KEY}b 1", "OK", ""},
		{"SORT_RO {KEY}l BY {KEY}*", `["b" "a"]`, ""},
	})
	c, waiter := connect(t), connect(t)
	c.doLine("SELECT " + slotDB)
	waiter.doLine("SELECT " + slotDB)
	c.doLine("RPUSH {sorted}l 2 1")
	c.expect(t, "SORT {sorted}l BY weight*", "ERR .* another group .*")
	c.expect(t, "SORT {sorted}l STORE elsewhere", "CROSSSLOT these keys are not in one group.*")
	waiter.startBlocking(t, "BLPOP {sorted}to 10")
	c.expect(t, "SORT {sorted}l STORE {sorted}to", "2")
	if got := waiter.read(); got != `["{sorted}to" "1"]` {
		t.Errorf("the blocked client received %s", got)
	}
}

// A page of BY nosort has its own reads. The members' scores follow their names, so it must equal the page of ALPHA.
func TestUnsortedPageMatchesSortedPage(t *testing.T) {
	for _, db := range []string{"0", "8"} {
		c, list, zset := connect(t), t.Name()+"list", t.Name()+"zset"
		c.doLine("SELECT " + db)
		c.do("DEL", list, zset)
		names := longNames()
		c.do(append([]string{"RPUSH", list}, names...)...)
		for i, name := range names {
			c.do("ZADD", zset, strconv.Itoa(i/6), name)
		}
		c.expect(t, "SORT "+zset+" BY nosort DESC LIMIT 0 2", `["z" "pz"]`)
		const most = "9223372036854775807"
		for _, limit := range []string{"0 -1", "0 0", "0 3", "-1 2", "2 7", "5 -1", "16 5", "17 1", "1 " + most, most + " " + most} {
			for _, options := range []string{" LIMIT " + limit, " DESC LIMIT " + limit} {
				for _, key := range []string{list, zset} {
					if got, want := c.doLine("SORT "+key+" BY nosort"+options), c.doLine("SORT "+key+" ALPHA"+options); got != want {
						t.Errorf("database %s, %s%s: got %.80s, want %.80s", db, key, options, got, want)
					}
				}
			}
		}
	}
}
