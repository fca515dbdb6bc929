package replay

import (
	"slices"
	"strings"
)

// family holds the templates of the commands for one data type. Templates are separated by semicolons. In a template,
// a|b is a random choice, a comma separates the arguments within a choice, and $name is filled in by [generator.expandWord].
type family struct {
	name          string
	fill          string // the writes that create a key, in order
	audit         string // the reads that show all of a key
	drain         string // a write other than DEL that removes a key
	reads, writes string
}

var families = []family{
	{
		name: "string", fill: "SET $key $value", audit: "GET $key", drain: "GETDEL $key",
		reads: `GET $key; MGET $key $other; STRLEN $key; GETRANGE $key 0|1 -1|2; SUBSTR $key 0|1 -1|2; GETBIT $key $count;
			BITCOUNT $key |0,1; BITPOS $key 0|1; BITFIELD_RO $key GET u8 $count`,
		writes: `SET $key $value |NX|XX |GET |KEEPTTL; SET $key $value |NX|XX EX,$seconds|PX,$millis|PXAT,$atmillis; SETNX $key $value;
			SETEX $key $seconds $value; PSETEX $key $millis $value; GETSET $key $value; GETDEL $key; GETEX $key PERSIST|PX,$millis;
			APPEND $key $value; SETRANGE $key $count $value; MSET $key $value $other $value; MSETNX $key $value $other $value;
			SETBIT $key 6|7|14|15 0|1; BITFIELD $key INCRBY u2 6 1 GET u8 0; BITOP AND|OR $key $key $other`,
	},
	{
		name: "counter", fill: "INCRBY $key $unique", audit: "GET $key", drain: "GETDEL $key",
		reads: `GET $key; MGET $key $other`,
		writes: `INCR $key; DECR $key; INCRBY $key $unique; DECRBY $key $count; INCRBYFLOAT $key 0.5|2; SET $key $unique |NX|KEEPTTL;
			EVAL $limiter 1 $key $millis; RESTORE $key 0 $payload |REPLACE`,
	},
	{
		// PFCOUNT always gets two keys. With one, Redis would cache the count in the value, which is a write.
		name: "hyperloglog", fill: "PFADD $key $unique", audit: "PFCOUNT $key $key", drain: "UNLINK $key",
		reads:  `PFCOUNT $key $other`,
		writes: `PFADD $key $unique|$members; PFMERGE $key $other`,
	},
	{
		name: "hash", fill: "HSET $key $fields", audit: "HGETALL $key; HLEN $key", drain: "HDEL $key $all",
		reads: `HGET $key $member; HMGET $key $members; HGETALL $key; HKEYS $key; HVALS $key; HLEN $key; HEXISTS $key $member;
			HSTRLEN $key $member; HRANDFIELD $key |1|$count|-3|$count,WITHVALUES; HSCAN $key 0 COUNT 2`,
		writes: `HSET $key $fields; HSET $key $member $value; HMSET $key $fields; HSETNX $key $member $unique; HDEL $key $members;
			HDEL $key $member; HINCRBY $key $member $count; HINCRBYFLOAT $key $member 0.5|2`,
	},
	{
		name: "set", fill: "SADD $key $members", audit: "SMEMBERS $key; SCARD $key", drain: "SREM $key $all",
		reads: `SMEMBERS $key; SCARD $key; SISMEMBER $key $member; SMISMEMBER $key $members; SRANDMEMBER $key |1|$count|-3;
			SDIFF $key $other; SINTER $key $other; SUNION $key $other; SINTERCARD 2 $key $other |LIMIT,3; SSCAN $key 0 COUNT 2;
			SORT_RO $key ALPHA |DESC |LIMIT,1,$count`,
		writes: `SADD $key $member|$members; SREM $key $member; SREM $key $members; SPOP $key |2; SMOVE $key $other $member;
			SDIFFSTORE $any $key $other; SINTERSTORE $any $key $other; SUNIONSTORE $any $key $other`,
	},
	{
		name: "zset", fill: "ZADD $key $scores", audit: "ZRANGE $key 0 -1 WITHSCORES; ZCARD $key", drain: "ZREM $key $all",
		reads: `ZCARD $key; ZCOUNT $key $low $high; ZSCORE $key $member; ZMSCORE $key $members; ZRANK $key $member; ZREVRANK $key $member;
			ZRANGE $key $range |REV |WITHSCORES; ZREVRANGE $key $range |WITHSCORES; ZRANGE $key $low $high BYSCORE |LIMIT,1,$count;
			ZRANGEBYSCORE $key $low $high |WITHSCORES |LIMIT,$count,5; ZREVRANGEBYSCORE $key $high $low |WITHSCORES;
			ZRANDMEMBER $key |1|$count|-3|$count,WITHSCORES; ZDIFF 2 $key $other |WITHSCORES; ZINTER 2 $key $other |WITHSCORES;
			ZUNION 2 $key $other |AGGREGATE,MAX WITHSCORES; ZINTERCARD 2 $key $other; ZSCAN $key 0 COUNT 2`,
		writes: `ZADD $key |NX|XX|GT|LT |CH $scores; ZADD $key |XX |INCR $count $member; ZINCRBY $key $count $member; ZREM $key $member;
			ZREM $key $members; ZPOPMIN $key |$count; ZPOPMAX $key |$count; ZMPOP 2 $key $other MIN|MAX |COUNT,$count;
			BZPOPMIN $key |$other 0.05; BZPOPMAX $key |$other 0.05; BZMPOP 0.05 1 $key MIN|MAX |COUNT,$count;
			ZREMRANGEBYRANK $key $range; ZREMRANGEBYSCORE $key $low $high; ZRANGESTORE $other $key $range;
			ZDIFFSTORE $any 2 $key $other; ZINTERSTORE $any 2 $key $other; ZUNIONSTORE $any 2 $key $other |WEIGHTS,1,2`,
	},
	{
		// Ranges by name are defined only if all scores are equal.
		name: "zset by name", fill: "ZADD $key $zeros", audit: "ZRANGE $key 0 -1", drain: "ZREMRANGEBYLEX $key - +",
		reads: `ZLEXCOUNT $key -|[b +|(k; ZRANGEBYLEX $key -|(b +|[k |LIMIT,1,$count; ZREVRANGEBYLEX $key +|[k -|(b;
			ZRANGE $key -|[c + BYLEX`,
		writes: `ZREMRANGEBYLEX $key -|[b +|(h; ZREM $key $members`,
	},
	{
		name: "list", fill: "RPUSH $key $values", audit: "LRANGE $key 0 -1; LLEN $key", drain: "LPOP $key 999",
		reads: `LLEN $key; LRANGE $key $range; LINDEX $key 0|-1|$count; LPOS $key $member |RANK,-1 |COUNT,0`,
		writes: `LPUSH $key $value|$values; RPUSH $key $value; LPUSHX $key $values; RPUSHX $key $value; LPOP $key |$count;
			RPOP $key |$count; LSET $key 0|-1|$count $value; LINSERT $key BEFORE|AFTER $member $value; LREM $key 0|1|-2 $member;
			LTRIM $key $range; LMOVE $key $other LEFT|RIGHT RIGHT|LEFT; RPOPLPUSH $key $other; LMPOP 2 $key $other LEFT|RIGHT |COUNT,$count;
			BLPOP $key |$other 0.05; BRPOP $key |$other 0.05; BLMOVE $key $other LEFT|RIGHT RIGHT|LEFT 0.05; BRPOPLPUSH $key $other 0.05;
			BLMPOP 0.05 1 $key LEFT|RIGHT |COUNT,30; SORT $key ALPHA|BY,nosort |DESC STORE $any`,
	},
	{
		name: "stream", fill: strings.Repeat("XADD $key $newid f $value;", 14), audit: "XRANGE $key - +; XINFO STREAM $key",
		drain: "UNLINK $key",
		reads: `XLEN $key; XRANGE $key -|$id + |COUNT,$count; XREVRANGE $key +|$id - |COUNT,$count; XINFO STREAM $key;
			XREAD |COUNT,$count |BLOCK,50 STREAMS $key 0|$id; XREAD STREAMS $key $other 0 $id`,
		writes: `XADD $key |NOMKSTREAM |MAXLEN,$count $newid f $value; XDEL $key $id $id; XTRIM $key MAXLEN,$count|MINID,$id;
			XSETID $key $lastid`,
	},
	{
		// Versions of Redis differ in whether a command that delivers nothing creates its consumer. The consumers that read
		// are therefore created together with their group, and again as soon as they are deleted.
		name: "consumer group", audit: "XINFO STREAM $key FULL COUNT 0", drain: "PEXPIRE $key 0",
		fill: "EVAL $newgroup 1 $key;" + strings.Repeat("XADD $key $newid f $value;", 10) +
			"XREADGROUP GROUP g ann COUNT $count STREAMS $key >; XADD $key $newid f $value",
		reads: `XPENDING $key g |-,+,20|-,+,$count,ann; XINFO GROUPS $key; XINFO CONSUMERS $key g; XINFO STREAM $key FULL`,
		writes: `XREADGROUP GROUP g ann|bob |COUNT,2 |BLOCK,50 ||NOACK STREAMS $key >; XREADGROUP GROUP g ann|bob STREAMS $key 0;
			XACK $key g $id $id $id; XCLAIM $key g ann|bob 0 $id $id |JUSTID; XAUTOCLAIM $key g ann|bob 0 0|$id |COUNT,$count |JUSTID;
			XGROUP CREATE $key h 0|$ |MKSTREAM; XGROUP DESTROY $key g|h; XGROUP SETID $key g 0|$|$id; XGROUP CREATECONSUMER $key g cid;
			XGROUP DELCONSUMER $key g cid; EVAL $newgroup 1 $key; XDEL $key $id; XTRIM $key MAXLEN $count; EVAL $resetconsumer 1 $key`,
	},
}

// anyType holds the commands that work on a key of any type.
var anyType = family{
	audit: "PEXPIRETIME $key",
	reads: `EXISTS $key |$other; TOUCH $key |$other; TYPE $key; TTL $key; PTTL $key; EXPIRETIME $key; PEXPIRETIME $key;
		OBJECT ENCODING $key; OBJECT REFCOUNT $key; MEMORY USAGE $key; DUMP $key`,
	writes: `DEL $key; DEL $key $other; UNLINK $key |$other; EXPIRE $key $seconds |NX|XX; EXPIRE $key $long GT|LT; PEXPIRE $key $millis;
		PEXPIRE $key 0; EXPIREAT $key $atseconds; PEXPIREAT $key $atmillis; PERSIST $key; RENAME $key $other; RENAMENX $key $other;
		COPY $key $other |REPLACE`,
}

// wholeDatabase and wholeCluster hold the commands that need the [Scope] of the same name.
var (
	wholeDatabase = family{name: "database", reads: `KEYS *; DBSIZE; RANDOMKEY; SCAN 0 COUNT 2`, writes: `FLUSHDB`}
	wholeCluster  = family{writes: `FLUSHALL`}
)

// wrappers are the commands that carry other commands. client.go sends them.
var wrappers = strings.Fields("MULTI EXEC DISCARD WATCH UNWATCH EVAL EVALSHA EVAL_RO EVALSHA_RO")

// scripts holds the scripts that templates refer to.
var scripts = map[string]string{
	"$limiter": `local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('pexpire', KEYS[1], ARGV[1]) end return n`,
	"$resetconsumer": `local n = redis.pcall('xgroup', 'delconsumer', KEYS[1], 'g', 'ann') ` +
		`redis.pcall('xgroup', 'createconsumer', KEYS[1], 'g', 'ann') return n`,
	"$newgroup": `redis.pcall('xgroup', 'create', KEYS[1], 'g', 0, 'mkstream') ` +
		`for _, c in ipairs{'ann', 'bob'} do redis.pcall('xgroup', 'createconsumer', KEYS[1], 'g', c) end`,
}

// The results of DUMP for the string "10".
const (
	starlingPayload = "STARLING\x01\x00\x00\x0210\xab\xa6\xac\x93"
	redisPayload    = "\x00\xc0\n\n\x00n\x9fWE\x0e\xaec\xbb"
)

// template describes a set of similar commands.
type template struct {
	text     string
	readOnly bool
	route    *route
}

func parseTemplates(list string, readOnly bool) (templates []template) {
	for text := range strings.SplitSeq(list, ";") {
		if text = strings.TrimSpace(text); text != "" {
			templates = append(templates, template{text: text, readOnly: readOnly})
		}
	}
	return templates
}

// addition returns the template of a write that adds to a key, and creates it if necessary.
func (f family) addition() template {
	fill := parseTemplates(f.fill, false)
	return fill[len(fill)-1]
}

// listTemplates returns the family's Redis commands and HTTP requests.
func (f family) listTemplates() []template {
	return slices.Concat(parseTemplates(f.reads, true), parseTemplates(f.writes, false), listRouteTemplates(f.name))
}

// name returns the name of the command or route.
func (t template) name() string {
	words := strings.Fields(t.text)
	if t.route != nil {
		path, _, _ := strings.Cut(words[1], "$")
		return words[0] + " " + path
	}
	if slices.Contains([]string{"XINFO", "XGROUP", "OBJECT", "MEMORY"}, words[0]) {
		return words[0] + " " + words[1]
	}
	return words[0]
}

func (t template) isIterator() bool {
	return strings.HasSuffix(t.name(), "SCAN") || (t.route != nil && t.route.model == "")
}

// CoveredNames returns the names of all commands and routes that histories use, sorted.
func CoveredNames() []string {
	names := slices.Clone(wrappers)
	for _, f := range append([]family{anyType, wholeDatabase, wholeCluster}, families...) {
		for _, t := range f.listTemplates() {
			names = append(names, t.name())
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
