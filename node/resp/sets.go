package resp

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

const readsSets = "The command reads all members."

var setCommands = []command{
	{
		name: "sadd", syntax: "key member [member ...]", arity: -3, flags: writes | fast, keys: oneKey, run: sadd,
		summary: "Adds members, and returns how many are new.",
	},
	{
		name: "scard", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey,
		run:     func(c *Call) error { return c.size(kv.ItemSet) },
		summary: "Returns how many members there are.",
	},
	{
		name: "sdiff", syntax: "key [key ...]", arity: -2, flags: reads, keys: allKeys, run: combined(difference),
		summary: "Returns the members of the first set that are in none of the others.",
		differs: readsSets,
	},
	{
		name: "sinter", syntax: "key [key ...]", arity: -2, flags: reads, keys: allKeys, run: combined(intersection),
		summary: "Returns the members that are in all sets.", differs: readsSets,
	},
	{
		name: "sintercard", syntax: "numkeys key [key ...] [LIMIT limit]", arity: -3, flags: reads, keys: countedKeys, run: sintercard,
		summary: "Returns how many members are in all sets.", differs: readsSets,
	},
	{
		name: "sismember", syntax: "key member", arity: 3, flags: reads | fast, keys: oneKey, run: sismember,
		summary: "Returns whether there is a member.",
	},
	{
		name: "smembers", syntax: "key", arity: 2, flags: reads, keys: oneKey, run: smembers,
		summary: "Returns all members.", differs: inSteps,
	},
	{
		name: "smismember", syntax: "key member [member ...]", arity: -3, flags: reads | fast, keys: oneKey, run: smismember,
		summary: "Returns for each member whether it is there.",
	},
	{
		name: "spop", syntax: "key [count]", arity: -2, flags: writes | decides, keys: oneKey, run: spop,
		summary: "Removes members chosen at random, and returns them.", differs: readsNames,
	},
	{
		name: "srandmember", syntax: "key [count]", arity: -2, flags: reads, keys: oneKey, run: srandmember,
		summary: "Returns members chosen at random.", differs: readsNames,
	},
	{
		name: "srem", syntax: "key member [member ...]", arity: -3, flags: writes | fast, keys: oneKey,
		run:     func(c *Call) error { return c.dropNamed(kv.ItemSet) },
		summary: "Removes members, and returns how many there were.",
	},
	{
		name: "sscan", syntax: "key cursor [MATCH pattern] [COUNT count]", arity: -3, flags: reads, keys: oneKey, run: sscan,
		summary: "Returns some members, and a cursor for the next.",
	},
	{
		name: "sunion", syntax: "key [key ...]", arity: -2, flags: reads, keys: allKeys, run: combined(union),
		summary: "Returns the members that are in any set.", differs: readsSets,
	},
}

func sadd(c *Call) error {
	if done, err := c.runBulkAtHome(1); done {
		return err
	}
	add := newLastOfEach(len(c.args) - 2)
	for i := 2; i < len(c.args); i++ {
		add.add(addMember(c.word(i)))
	}
	done, err := c.edit(c.key(1), add.ops...)
	c.int(int64(len(done) - count(done)))
	return err
}

func sismember(c *Call) error {
	found, err := c.lookUp(c.key(1), kv.ItemSet, c.args[2])
	if err != nil {
		return err
	}
	c.yes(found[0].There)
	return nil
}

func smismember(c *Call) error {
	found, err := c.lookUp(c.key(1), kv.ItemSet, c.args[2:]...)
	if err != nil {
		return err
	}
	c.array(len(found))
	for _, m := range found {
		c.yes(m.There)
	}
	return nil
}

func smembers(c *Call) error {
	members, err := c.list(c.key(1), coordinator.Range{Kind: kv.ItemSet}, true)
	if err != nil {
		return err
	}
	c.set(len(members))
	c.names(members)
	return nil
}

func sscan(c *Call) error {
	return c.scanItems(kv.ItemSet, 1, func(m coordinator.Shown) { c.text(m.Name) })
}

func srandmember(c *Call) error {
	if len(c.args) > 3 {
		return errSyntax
	}
	n, single, err := c.many()
	if err != nil {
		return err
	}
	members, err := c.drawn(kv.ItemSet, n, true)
	switch {
	case err != nil:
		return err
	case !single:
		c.array(len(members))
		c.drawnNames(members)
	case len(members) == 0:
		c.null()
	default:
		c.text(members[0].Name)
	}
	return nil
}

func spop(c *Call) error {
	n, single, err := c.taken()
	if err != nil {
		return err
	}
	members, err := c.drawn(kv.ItemSet, n, true)
	if err != nil {
		return err
	}
	names := make([]string, len(members))
	for i, m := range members {
		names[i] = m.Name
	}
	if _, err := c.drop(c.key(1), kv.ItemSet, names...); err != nil {
		return err
	}
	switch {
	case !single:
		c.set(len(names))
		c.drawnNames(members)
	case len(names) == 0:
		c.null()
	default:
		c.text(names[0])
	}
	return nil
}

// sets returns the names in sets, each set in bytewise order.
func (c *Call) sets(names [][]byte) ([][]string, error) {
	sets := make([][]string, len(names))
	for i, name := range names {
		all, err := c.list(kv.Key{Bucket: c.Bucket(), Name: string(name)}, coordinator.Range{Kind: kv.ItemSet}, true)
		if err != nil {
			return nil, err
		}
		for _, m := range all {
			sets[i] = append(sets[i], m.Name)
		}
	}
	return sets, nil
}

// combined answers what is made of the sets that the words name.
func combined(combine func([][]string) []string) func(*Call) error {
	return func(c *Call) error {
		sets, err := c.sets(c.args[1:])
		if err != nil {
			return err
		}
		all := combine(sets)
		c.set(len(all))
		for _, name := range all {
			c.text(name)
		}
		return nil
	}
}

func union(sets [][]string) []string {
	all := slices.Concat(sets...)
	slices.Sort(all)
	return slices.Compact(all)
}

// intersection returns the members that are in all sets. A member costs one search more than there are sets that have it.
func intersection(sets [][]string) []string {
	return slices.DeleteFunc(sets[0], func(name string) bool {
		return slices.ContainsFunc(sets[1:], func(other []string) bool {
			_, there := slices.BinarySearch(other, name)
			return !there
		})
	})
}

// difference returns the members of the first set that are in no other. It searches one merged set, because a member
// that stays would otherwise cost a search in every set.
func difference(sets [][]string) []string {
	others := union(sets[1:])
	return slices.DeleteFunc(sets[0], func(name string) bool {
		_, there := slices.BinarySearch(others, name)
		return there
	})
}

// counted returns the words that are keys, of which the i-th one says the number, and where
// the rest begins.
func (c *Call) counted(i int) (names [][]byte, rest int, err error) {
	n, err := c.integer(i)
	if err != nil || n < 1 {
		return nil, 0, failf("numkeys should be greater than 0")
	}
	if n > int64(len(c.args)-i-1) {
		return nil, 0, failf("Number of keys can't be greater than number of args")
	}
	rest = i + 1 + int(n)
	return c.args[i+1 : rest], rest, nil
}

func sintercard(c *Call) error {
	names, rest, err := c.counted(1)
	if err != nil {
		return err
	}
	limit, err := c.limited(rest)
	if err != nil {
		return err
	}
	sets, err := c.sets(names)
	if err != nil {
		return err
	}
	c.int(min(int64(len(intersection(sets))), limit))
	return nil
}

// limited reads LIMIT, which may be the last option, of a command that counts.
func (c *Call) limited(i int) (int64, error) {
	if i == len(c.args) {
		return math.MaxInt64, nil
	}
	if !c.is(i, "LIMIT") || i+2 != len(c.args) {
		return 0, errSyntax
	}
	n, err := c.integer(i + 1)
	if err != nil || n < 0 {
		return 0, failf("LIMIT can't be negative")
	}
	if n == 0 {
		n = math.MaxInt64
	}
	return n, nil
}
