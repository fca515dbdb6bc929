package resp

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

const (
	goesThrough = "The command reads all keys of the database."
	latestYear  = "Keys expire in the year 6429 at the latest."
)

var keyCommands = []command{
	{
		name: "dbsize", arity: 1, flags: reads | scans, run: countKeys,
		summary: "Counts the keys.", differs: goesThrough,
	},
	{
		name: "del", syntax: "key [key ...]", arity: -2, flags: writes, keys: allKeys, run: del,
		summary: "Deletes keys, with all that stands under them.",
	},
	{
		name: "exists", syntax: "key [key ...]", arity: -2, flags: reads | fast, keys: allKeys, run: exists,
		summary: "Counts those of the keys that exist.",
	},
	expiring("expire", "seconds", "EX", "Lets a key end after some time."),
	expiring("expireat", "unix-time-seconds", "EXAT", "Lets a key end at a time."),
	{
		name: "expiretime", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey, run: tellEnd(1000, true),
		summary: "Returns when a key ends, in Unix seconds.", differs: latestYear,
	},
	{
		name: "keys", syntax: "pattern", arity: 2, flags: reads | scans, run: listKeys,
		summary: "Lists the keys that match a pattern.",
	},
	{
		name: "persist", syntax: "key", arity: 2, flags: writes | fast | decides, keys: oneKey, run: persist,
		summary: "Takes the end of a key away.",
	},
	expiring("pexpire", "milliseconds", "PX", "Lets a key end after some time."),
	expiring("pexpireat", "unix-time-milliseconds", "PXAT", "Lets a key end at a time."),
	{
		name: "pexpiretime", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey, run: tellEnd(1, true),
		summary: "Returns when a key ends, in Unix milliseconds.", differs: latestYear,
	},
	{
		name: "pttl", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey, run: tellEnd(1, false),
		summary: "Returns how many milliseconds a key has left.",
	},
	{
		name: "randomkey", arity: 1, flags: reads | scans, run: randomKey,
		summary: "Returns a key.", differs: "Some keys are likelier than others.",
	},
	{
		name: "scan", syntax: "cursor [MATCH pattern] [COUNT count] [TYPE type]", arity: -2, flags: reads | scans, run: scan,
		summary: "Lists the keys step by step.", differs: "A cursor is valid at every node, for an hour.",
	},
	{
		name: "touch", syntax: "key [key ...]", arity: -2, flags: reads | fast, keys: allKeys, run: exists,
		summary: "Counts those of the keys that exist.",
	},
	{
		name: "ttl", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey, run: tellEnd(1000, false),
		summary: "Returns how many seconds a key has left.",
	},
	{
		name: "type", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey, run: kindOf,
		summary: "Returns the type of a key.",
		differs: "A key can hold several types: each command sees its own, and TYPE names the first of string, hash, set, zset, list and stream.",
	},
	{
		name: "unlink", syntax: "key [key ...]", arity: -2, flags: writes, keys: allKeys, run: del,
		summary: "Deletes keys, with all that stands under them.",
	},
}

func del(c *Call) error {
	removed, err := c.eachKey(1, (*Call).remove)
	c.int(removed)
	return err
}

func exists(c *Call) error {
	there := make([]bool, len(c.args)-1)
	err := c.each(len(there), func(one *Call, i int) error {
		got, err := one.askLook(coordinator.Look{Options: c.options(), Key: c.key(i + 1), Kinds: true, NoValues: true})
		there[i] = got.Own.There || len(got.Kinds) > 0
		return err
	})
	n := int64(0)
	for _, yes := range there {
		if yes {
			n++
		}
	}
	c.int(n)
	return err
}

// typeNames are the names that TYPE gives to kinds, in its order.
var typeNames = []struct {
	kind kv.ItemKind
	name string
}{{0, "string"}, {kv.ItemHash, "hash"}, {kv.ItemSet, "set"}, {kv.ItemZSet, "zset"}, {kv.ItemList, "list"}, {kv.ItemStream, "stream"}}

// typeOf returns the name of the first kind that has holds of.
func typeOf(has func(kv.ItemKind) bool) string {
	for _, t := range typeNames {
		if has(t.kind) {
			return t.name
		}
	}
	return "none"
}

func kindOf(c *Call) error {
	kinds, err := c.data().Stands(c.ctx, c.options(), c.key(1))
	c.status(typeOf(func(k kv.ItemKind) bool { return slices.Contains(kinds, k) }))
	return err
}

// standing reads all of a key but its values. there reports whether it exists.
func (c *Call) standing(key kv.Key) (got coordinator.Looked, there bool, err error) {
	got, err = c.look(coordinator.Look{Key: key, NoValues: true}, 0)
	if errors.Is(err, errWrongType) {
		err = nil
	}
	return got, got.Own.There || len(got.Kinds) > 0, err
}
