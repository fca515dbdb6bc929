package growthtest

import "math"

// A statement gives the complexity of the commands or routes in its examples. It is one row of docs/reference/complexity.md.
type statement struct {
	heading  string // begins a new table
	cost     complexity
	traits   trait
	note     string
	examples []example
}

// A complexity is a formula for readers, and the same formula as a function of the size of the test data. An example
// names or returns the same number of items at every size, so M is a constant.
type complexity struct {
	text    string
	predict func(size float64) float64
}

var (
	constant   = complexity{"O(1)", func(float64) float64 { return 1 }}
	perItem    = complexity{"O(M)", constant.predict}
	sample     = complexity{"O(M)", func(n float64) float64 { return min(n, 800) }} // listing a smaller set is cheaper than 100 picks
	search     = complexity{"O(M + log N)", math.Log2}
	wholeKey   = complexity{"O(N)", func(n float64) float64 { return n }}
	perKey     = complexity{"O(K)", wholeKey.predict}
	perByte    = complexity{"O(S)", wholeKey.predict}
	pageOfKeys = complexity{"O(min(K, 1000))", func(n float64) float64 { return min(n, 1000) }}
	removal    = complexity{"O(min(N, 1300))", func(n float64) float64 { return min(n, 1300) }}
)

// A trait changes how the examples of a statement are measured.
type trait uint8

const (
	indexed          trait = 1 << iota // the first run after a start may scan the collection to build its index
	watching                           // the first run lists the bucket, and the nodes then follow its changes for a while
	bulk                               // the examples copy or delete whole keys, so they run once, on new data and the fewest nodes
	mergesRemoved                      // in a leaderless bucket, removed or expired items can make the request read the whole collection
	onlyLinearizable                   // the statement is about linearizable buckets
	onlyLeaderless                     // the statement is about all other buckets
)

func (s statement) has(t trait) bool { return s.traits&t != 0 }

// The examples run in this order, on the data of [cluster.fill].
var httpStatements = []statement{
	{
		heading: "Values", cost: constant, note: "Plus the size of the values that are sent or returned.",
		examples: []example{"GET /kv/$B/@word", "PUT /kv/$B/@word v", "SET @gone v => DELETE /kv/$B/@gone"},
	},
	{
		cost: constant, traits: onlyLinearizable, note: "Plus the size of the document.",
		examples: []example{`PATCH /kv/$B/@document?create=true {"a":1}`},
	},
	{
		cost: perItem, note: "A page of a listing.",
		examples: []example{"GET /kv/$B?limit=20", "GET /kv/$B?limit=20&prefix=~&include=values", "GET /kv/$B?limit=20&order=desc"},
	},
	{
		cost: perItem, note: "A page of a query, plus the deleted entries in its range that no compaction has removed yet.",
		examples: []example{"GET /kv/documents?index=n&limit=20&include=values", "GET /kv/documents?index=n&equals=00030"},
	},
	{
		cost: perItem, traits: bulk, note: "A page of a delete by prefix, plus the removal of the keys' collections.",
		examples: []example{"SET @gone v => DELETE /kv/$B?prefix=@gone"},
	},
	{cost: perItem, examples: []example{`POST /batch {"requests":[<{"get":"$B/~%"},>{"put":"$B/~00030","value":"v"}]}`}},
	{
		cost: perItem, traits: onlyLinearizable, note: "An atomic batch.",
		examples: []example{`POST /batch {"atomic":true,"requests":[{"put":"$B/@word","value":"v"},{"put":"$B/@new#","value":"v"}]}`},
	},
	{
		heading: "Data types", cost: constant,
		examples: []example{
			"GET /counter/$B/@number", `POST /counter/$B/@number {"add":1}`, "INCR @new# => DELETE /counter/$B/@new#",
			`POST /expire/$B/@set {"ttl":"9h"}`,
		},
	},
	{cost: constant, traits: mergesRemoved, examples: []example{"GET /expire/$B/@set"}},
	{
		cost: constant, traits: mergesRemoved, note: "With `count=true`.",
		examples: []example{"GET /set/$B/@set?count=true", "GET /hash/$B/@hash?count=true", "GET /zset/$B/@zset?count=true"},
	},
	{
		cost: perItem, traits: mergesRemoved, note: "A page, or the named items.",
		examples: []example{
			"GET /set/$B/@set?limit=10", "GET /set/$B/@set?item=m$MID", "GET /hash/$B/@hash?limit=10",
			"GET /hash/$B/@hash?limit=10&after=m$MID", "GET /hash/$B/@hash?field=m00000", "GET /zset/$B/@zset?limit=10",
			"GET /zset/$B/@zset?by=score&limit=10", "GET /zset/$B/@zset?by=score&order=desc&limit=10",
		},
	},
	{
		cost: perItem,
		examples: []example{
			`POST /set/$B/@set {"add":["n#"]}`, `POST /hash/$B/@hash {"set":{"n#":"1"},"add":{"m00000":1}}`,
			`POST /zset/$B/@zset {"add":{"m00149":1}}`,
		},
	},
	{
		cost: perItem, traits: mergesRemoved, note: "Removing items from a key that has an expiry.",
		examples: []example{
			`SADD @set n# => POST /set/$B/@set {"remove":["n#"]}`,
			`EXPIRE @hash 9000 ; HSET @hash n# 1 => POST /hash/$B/@hash {"remove":["n#"]}`,
			`EXPIRE @zset 9000 ; ZADD @zset 50 n# => POST /zset/$B/@zset {"remove":["n#"]}`,
		},
	},
	{
		cost: removal, traits: bulk | onlyLinearizable,
		note: "In a linearizable bucket; `/kv/` with `items=true`. The key's other collections are rewritten.",
		examples: []example{
			"COPY @set @new# => DELETE /set/$B/@new#", "COPY @hash @new# => DELETE /hash/$B/@new#",
			"COPY @zset @new# => DELETE /zset/$B/@new#", "COPY @set @new# => DELETE /kv/$B/@new#?items=true",
		},
	},
	{
		cost: wholeKey, traits: bulk | onlyLeaderless, note: "In other buckets.",
		examples: []example{"DELETE /set/$B/@set", "DELETE /hash/$B/@hash", "DELETE /kv/$B/@names?items=true", "DELETE /zset/$B/@zset"},
	},
	{
		heading: "Transfers and watches", cost: wholeKey, traits: mergesRemoved, note: "For each key in the page.",
		examples: []example{"GET /export/$B?key=@hash&type=hash"},
	},
	{cost: perItem, examples: []example{`POST /import/$B {"key":"@new#","type":"set","members":["a","b"]}`}},
	{
		cost: constant, traits: watching,
		note:     "With `from=now`, plus one read for each change. The first watch of a bucket lists its keys to find their expiries.",
		examples: []example{"GET /watch/$B?from=now&wait=1ms"},
	},
	{
		cost: perItem, traits: watching, note: "M is the number of existing keys with the prefix.",
		examples: []example{"GET /watch/$B?prefix=~0000&wait=1s"},
	},
}

var redisStatements = []statement{
	{
		heading: "Keys", cost: perItem, note: "For each page, which examines at least 100 keys.",
		examples: []example{"SCAN 0", "SCAN 0 MATCH ~*"},
	},
	{cost: perKey, note: "A pattern that begins with literal text reads only the keys with that prefix.", examples: []example{"KEYS *"}},
	{cost: perKey, examples: []example{"DBSIZE"}},
	{cost: pageOfKeys, examples: []example{"RANDOMKEY"}},
	{
		cost: constant, note: "For each key.",
		examples: []example{
			"EXISTS @set @hash @zset @list @stream @text", "TOUCH @set", "TYPE @zset", "TYPE @text", "EXPIRE @set 9000",
			"EXPIRE @text 9000", "PEXPIRE @hash 9000000", "EXPIREAT @zset 4000000000", "PEXPIREAT @list 4000000000000", "TTL @set",
			"TTL @text", "PTTL @hash", "EXPIRETIME @zset", "PEXPIRETIME @list", "EXPIRE @stream 9000 => PERSIST @stream",
			"OBJECT REFCOUNT @set", "OBJECT ENCODING @text", "MEMORY USAGE @text", "OBJECT ENCODING @hash", "MEMORY USAGE @hash",
			"MEMORY USAGE @zset",
		},
	},
	{
		cost: removal, traits: bulk,
		note:     "For each key. A larger key is freed in the background. Overwriting a collection costs the same.",
		examples: []example{"COPY @set @new# => DEL @new#", "COPY @text @new# => DEL @new#", "COPY @hash @new# => UNLINK @new#"},
	},
	{
		cost: wholeKey, traits: bulk, note: "O(S) for a string. The key's name is part of every stored item, so renaming copies them.",
		examples: []example{"COPY @list @new#", "COPY @set @old# => RENAME @old# @new#", "COPY @list @old# => RENAMENX @old# @new#"},
	},
	{cost: wholeKey, traits: bulk, note: "O(S) for a string.", examples: []example{"DUMP @hash"}},
	{
		cost: perItem, note: "M is the number of items in the payload.",
		examples: []example{"RESTORE @new# 0 STARLING\x01\x00\x00\x03609YYr7"},
	},
	{
		cost: wholeKey, traits: bulk, note: "Even with `LIMIT`. Sorting in memory adds O(N log N), and each pattern one read for each element.",
		examples: []example{"SORT @set ALPHA STORE @new#", "SORT_RO @set ALPHA"},
	},
	{
		cost: perItem, traits: indexed, note: "With `BY nosort`, on a list or sorted set: the page costs as much as `LRANGE` or `ZRANGE`.",
		examples: []example{"SORT @zset BY nosort LIMIT 20 10", "SORT_RO @zset BY nosort DESC LIMIT 0 9", "SORT @list BY nosort LIMIT 0 9"},
	},
	{
		heading: "Strings", cost: constant, note: "For each key, plus the size of the values that are sent or returned.",
		examples: []example{
			"GET @word", "STRLEN @text", "MGET <~%>", "SET @word v", "SET @word v GET", "SETEX @word 9000 v", "PSETEX @word 9000000 v",
			"SETNX @new# v", "GETSET @word v", "GETEX @word PERSIST", "SET @gone v => GETDEL @gone", "MSET <~% v>", "MSETNX @new# v",
			"INCR @number", "INCRBY @number 9", "DECR @number", "DECRBY @number 2", "INCRBYFLOAT @number 1",
		},
	},
	{
		cost: perByte, note: "A string is stored, verified and replicated as a whole.",
		examples: []example{
			"APPEND @text x", "SETRANGE @text 5 x", "GETRANGE @text 0 9", "SUBSTR @text 0 9", "GETBIT @text 1", "SETBIT @text 1 1",
			"BITCOUNT @text", "BITPOS @text 1", "BITFIELD @text INCRBY u8 64 1", "BITFIELD_RO @text GET u8 0", "BITOP NOT @new# @text",
		},
	},
	{
		cost: perItem, note: "A HyperLogLog has at most 12 KiB.",
		examples: []example{"PFADD @hll <e#%>", "PFCOUNT @hll", "PFMERGE @new# @hll"},
	},
	{
		heading: "Hashes", cost: constant,
		examples: []example{
			"HGET @hash m00000", "HEXISTS @hash m$MID", "HSTRLEN @hash m$MID", "HLEN @hash", "HSETNX @hash n# 1", "HINCRBY @hash m00000 1",
			"HINCRBYFLOAT @hash m00001 1",
		},
	},
	{
		cost: perItem,
		examples: []example{
			"HSET @hash n# 1", "HMSET @hash m00000 1", "HMGET @hash <m%>", "HSET @hash n# 1 => HDEL @hash n#", "HSCAN @hash 0",
		},
	},
	{cost: perItem, traits: indexed, examples: []example{"HRANDFIELD @hash", "HRANDFIELD @hash -5 WITHVALUES"}},
	{cost: wholeKey, examples: []example{"HGETALL @hash", "HKEYS @hash", "HVALS @hash"}},
	{heading: "Sets", cost: constant, examples: []example{"SCARD @set", "SISMEMBER @set m$MID", "SADD @set n# => SMOVE @set @new# n#"}},
	{cost: perItem, examples: []example{"SADD @set n#", "SADD @set n# => SREM @set n#", "SMISMEMBER @set <m%>", "SSCAN @set 0"}},
	{
		cost: perItem, note: "M is the size of the smallest set, times the number of sets.",
		examples: []example{"SINTER @set @three", "SINTERCARD 2 @set @three", "SINTERSTORE @new# @three @set"},
	},
	{
		cost: perItem, note: "M is the size of the first set, times the number of sets.",
		examples: []example{"SDIFF @three @set", "SDIFFSTORE @new# @three @set"},
	},
	{cost: sample, traits: indexed, examples: []example{"SRANDMEMBER @set", "SRANDMEMBER @set 101", "SPOP @set", "SPOP @set 3"}},
	{cost: wholeKey, examples: []example{"SMEMBERS @set", "SUNION @set @three"}},
	{cost: wholeKey, traits: bulk, examples: []example{"SUNIONSTORE @new# @set @three"}},
	{heading: "Sorted sets", cost: constant, examples: []example{"ZCARD @zset", "ZSCORE @zset m$MID", "ZINCRBY @zset 1 m00149"}},
	{
		cost: perItem,
		examples: []example{
			"ZADD @zset 50 n#", "ZADD @zset 50 n# => ZREM @zset n#", "ZMSCORE @zset <m%>", "ZSCAN @zset 0",
			"ZADD @zset -9 n# => ZPOPMIN @zset", "ZADD @zset 99999 n# => ZPOPMAX @zset", "ZADD @zset -9 n# => BZPOPMIN @zset 1",
			"ZADD @zset 99999 n# => BZPOPMAX @zset 1", "ZADD @zset -9 n# => ZMPOP 1 @zset MIN",
			"ZADD @zset 99999 n# => BZMPOP 1 1 @zset MAX",
		},
	},
	{
		cost: perItem, note: "M includes the members that `LIMIT` skips.",
		examples: []example{
			"ZRANGEBYSCORE @names -inf 5 LIMIT 0 1",
			"ZRANGEBYSCORE @zset -inf 5", "ZRANGEBYSCORE @zset $MID +inf LIMIT 0 10", "ZREVRANGEBYSCORE @zset +inf -inf LIMIT 0 10",
			"ZRANGEBYLEX @zset - + LIMIT 0 10", "ZADD @zset -9 n# => ZREMRANGEBYSCORE @zset -inf -9",
			"ZADD @zset 50 z# => ZREMRANGEBYLEX @zset [z +",
		},
	},
	{
		cost: perItem, note: "M is the size of the smallest set, times the number of sets.",
		examples: []example{"ZINTER 2 @zset @zthree", "ZINTERCARD 2 @zset @zthree", "ZINTERSTORE @new# 2 @zthree @zset"},
	},
	{
		cost: perItem, note: "M is the size of the first set, times the number of sets.",
		examples: []example{"ZDIFF 2 @zthree @zset", "ZDIFFSTORE @new# 2 @zthree @zset"},
	},
	{
		cost: perItem, traits: indexed,
		examples: []example{
			"ZRANGE @zset 0 9", "ZREVRANGE @zset 0 9 WITHSCORES", "ZRANGE @zset $MID $MID", "ZRANGESTORE @new# @zset 0 9",
			"ZADD @zset -9 n# => ZREMRANGEBYRANK @zset 0 0",
		},
	},
	{cost: constant, traits: indexed, examples: []example{"ZRANK @zset m$MID", "ZREVRANK @zset m$MID", "ZCOUNT @zset 5 +inf"}},
	{
		cost: perItem, note: "O(N) with unequal scores, or without homes.",
		examples: []example{"ZREVRANGEBYLEX @names + - LIMIT 0 10", "ZREVRANGEBYLEX @names (m$MID [m LIMIT 5 10"},
	},
	{cost: constant, traits: indexed, note: "O(N) with unequal scores, or without homes.", examples: []example{"ZLEXCOUNT @names [m00005 +"}},
	{cost: perItem, traits: indexed, examples: []example{"ZRANDMEMBER @zset", "ZRANDMEMBER @zset 5 WITHSCORES"}},
	{cost: wholeKey, examples: []example{"ZUNION 2 @zset @zthree"}},
	{cost: wholeKey, traits: bulk, examples: []example{"ZUNIONSTORE @new# 2 @zset @zthree"}},
	{
		heading: "Lists", cost: constant,
		examples: []example{
			"LLEN @list", "LMOVE @list @list LEFT RIGHT", "RPOPLPUSH @list @list", "BLMOVE @list @list LEFT RIGHT 1",
			"BRPOPLPUSH @list @list 1", "BLPOP @list 1", "BRPOP @list 1",
		},
	},
	{
		cost: perItem,
		examples: []example{
			"LPUSH @list v", "RPUSH @list v", "LPUSHX @list v", "RPUSHX @list v", "LPOP @list", "RPOP @list 2", "LMPOP 1 @list LEFT",
			"BLMPOP 1 1 @list RIGHT", "LTRIM @list 1 -2",
		},
	},
	{
		cost: perItem, note: "M includes the elements between the index and the nearer end.",
		examples: []example{"LINDEX @list 100", "LINDEX @list -100", "LSET @list 100 v", "LRANGE @list 0 9", "LRANGE @list -10 -1"},
	},
	{
		cost: perItem, note: "M is the number of elements that are searched: N if the search does not end early.",
		examples: []example{"LPOS @list m00020", "LINSERT @list BEFORE m00020 v", "RPUSH @list n# => LREM @list -1 n#"},
	},
	{
		heading: "Streams", cost: constant, note: "Plus the groups, consumers or entries that the command lists or changes.",
		examples: []example{
			"XLEN @stream", "XSETID @stream 9000#-0", "XINFO STREAM @stream", "XINFO GROUPS @stream", "XINFO CONSUMERS @stream g",
			"XGROUP CREATE @stream g# $", "XGROUP CREATECONSUMER @stream g c#", "XGROUP SETID @stream g $",
		},
	},
	{
		cost: search,
		examples: []example{
			"XADD @stream * f v", "XRANGE @stream $MID + COUNT 10", "XREVRANGE @stream + - COUNT 10",
			"XREAD COUNT 10 STREAMS @stream $MID", "XADD @stream * f v => XREADGROUP GROUP g c COUNT 1 STREAMS @stream >",
			"XTRIM @stream MINID $RUN", "XDEL @stream 6$RUN-1",
		},
	},
	{
		cost: search, note: "M includes the pending entries that a filter skips.",
		examples: []example{
			"XPENDING @stream g", "XPENDING @stream g $MID + 10", "XCLAIM @stream g c 0 $MID-1", "XAUTOCLAIM @stream g c 0 $MID COUNT 5",
			"XACK @stream g 7$RUN-1",
		},
	},
	{
		cost: wholeKey, note: "N is the number of the group's pending entries.",
		examples: []example{
			"XCLAIM @stream g d# 0 8$RUN-1 => XGROUP DELCONSUMER @stream g d#",
			"XGROUP CREATE @stream g# 0 => XREADGROUP GROUP g# c STREAMS @stream > => XGROUP DESTROY @stream g#",
		},
	},
	{
		heading: "Scripts and transactions", cost: constant, note: "Plus the commands that they run.",
		examples: []example{
			"EVAL $SCRIPT 1 @set", "EVAL_RO $SCRIPT 1 @set", "SCRIPT LOAD $SCRIPT => EVALSHA $SHA 1 @set",
			"SCRIPT LOAD $SCRIPT => EVALSHA_RO $SHA 1 @set",
			// Each replica builds its own index for ZRANK. The plain reads before this example may all have gone to other replicas
			// than the home, so a first transaction builds the index there.
			"MULTI ; SADD @set p# ; ZRANK @zset m$MID ; EXEC => " +
				"WATCH @set @hash ; MULTI ; SADD @set n# ; HLEN @hash ; STRLEN @text ; ZRANGE @zset 0 9 ; ZRANK @zset m$MID ; EXEC",
		},
	},
	{cost: constant, note: "For each key.", examples: []example{"WATCH @set @zset @list @text"}},
	{
		heading: "Databases", cost: perKey, traits: bulk, note: "Each key costs as much as `DEL`.",
		examples: []example{"FLUSHDB", "PING <; SET ~% v> => FLUSHALL"},
	},
}
