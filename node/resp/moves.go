package resp

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file has commands that make one key of others. They are done at the home of all of them.

const storesSets = writes | decides

var moveCommands = []command{
	{
		name: "copy", syntax: "source destination [REPLACE]", arity: -3, flags: writes | decides, keys: twoKeys, run: copyKey,
		summary: "Copies a key, with all that stands under it.",
	},
	{
		name: "msetnx", syntax: "key value [key value ...]", arity: -3, flags: writes | decides, keys: keys{first: 1, last: -1, step: 2},
		run: setManyNew, summary: "Sets values of several keys, if none of them exists.",
	},
	{
		name: "rename", syntax: "key newkey", arity: 3, flags: writes | decides, keys: twoKeys, run: rename,
		summary: "Gives a key another name, in place of what had that.",
	},
	{
		name: "renamenx", syntax: "key newkey", arity: 3, flags: writes | decides | fast, keys: twoKeys, run: rename,
		summary: "Gives a key another name that no key has.",
	},
	{
		name: "sdiffstore", syntax: "destination key [key ...]", arity: -3, flags: storesSets, keys: allKeys, run: storeSets(difference),
		summary: "Stores the members of the first set that are in no other.",
	},
	{
		name: "sinterstore", syntax: "destination key [key ...]", arity: -3, flags: storesSets, keys: allKeys, run: storeSets(intersection),
		summary: "Stores the members that are in all sets.",
	},
	{
		name: "smove", syntax: "source destination member", arity: 4, flags: writes | decides | fast, keys: twoKeys, run: moveMember,
		summary: "Moves a member from one set to another.",
	},
	{
		name: "sunionstore", syntax: "destination key [key ...]", arity: -3, flags: storesSets, keys: allKeys, run: storeSets(union),
		summary: "Stores the members that are in any set.",
	},
	{
		name: "zdiffstore", syntax: "destination numkeys key [key ...]", arity: -4, flags: storesSets, keys: storedKeys, run: zdiff,
		summary: "Stores the members of the first sorted set that are in no other.",
	},
	{
		name: "zinterstore", syntax: "destination " + combinedSyntax, arity: -4, flags: storesSets, keys: storedKeys, run: zinter,
		summary: "Stores the members that are in all sorted sets.",
	},
	{
		name: "zrangestore", syntax: "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]", arity: -5, flags: storesSets, keys: twoKeys,
		run: storeRange, summary: "Stores the members in a range.",
	},
	{
		name: "zunionstore", syntax: "destination " + combinedSyntax, arity: -4, flags: storesSets, keys: storedKeys, run: zunion,
		summary: "Stores the members that are in any sorted set.",
	},
}

// take has one key become as another is, and reports whether that is there.
func (c *Call) take(to, from kv.Key) (there bool, err error) {
	ops, _, err := c.gather(from, coordinator.Item{}, math.MaxInt)
	if err != nil || len(ops) == 0 {
		return false, err
	}
	return true, c.become(to, ops)
}

// become puts what the operations make in the place of all that stands under a key.
func (c *Call) become(key kv.Key, ops []coordinator.Op) error {
	if _, err := c.remove(key); err != nil || len(ops) == 0 {
		return err
	}
	_, err := c.data().Edit(c.ctx, coordinator.Edit{Options: c.options(), Key: key, Ops: ops})
	return err
}

func rename(c *Call) error {
	from, to, onlyNew := c.key(1), c.key(2), lower(c.args[0]) == "renamenx"
	_, there, err := c.standing(from)
	if err != nil {
		return err
	}
	if !there {
		return errNoKey
	}
	_, taken, err := c.standing(to)
	if err != nil {
		return err
	}
	if stays := from == to || onlyNew && taken; !stays {
		if _, err = c.take(to, from); err == nil {
			_, err = c.remove(from)
		}
	}
	if onlyNew {
		c.yes(!taken)
	} else {
		c.ok()
	}
	return err
}

func copyKey(c *Call) error {
	from, to, replaces := c.key(1), c.key(2), false
	for i := 3; i < len(c.args); i++ {
		if !c.is(i, "REPLACE") {
			return errSyntax
		}
		replaces = true
	}
	if from == to {
		return failf("source and destination objects are the same")
	}
	_, taken, err := c.standing(to)
	if err != nil || taken && !replaces {
		c.yes(false)
		return err
	}
	there, err := c.take(to, from)
	c.yes(there)
	return err
}

func setManyNew(c *Call) error {
	if len(c.args)%2 == 0 {
		return wrongArity("msetnx")
	}
	for i := 1; i < len(c.args); i += 2 {
		if _, there, err := c.standing(c.key(i)); err != nil || there {
			c.yes(false)
			return err
		}
	}
	err := setMany(c)
	c.b = c.b[:0]
	c.yes(true)
	return err
}

func moveMember(c *Call) error {
	from, to, member := c.key(1), c.key(2), c.args[3]
	_, there, err := c.standing(from)
	if err != nil || !there {
		c.yes(false)
		return err
	}
	found, err := c.lookUp(from, kv.ItemSet, member)
	if err == nil {
		err = c.suits(to, kv.ItemSet)
	}
	if err != nil || !found[0].There {
		c.yes(false)
		return err
	}
	if from != to {
		if _, err = c.drop(from, kv.ItemSet, string(member)); err == nil {
			_, err = c.edit(to, addMember(string(member)))
		}
	}
	c.yes(true)
	return err
}

// storeSets stores what is made of the sets that the words from the third on name.
func storeSets(combine func([][]string) []string) func(*Call) error {
	return func(c *Call) error {
		sets, err := c.sets(c.args[2:])
		if err != nil {
			return err
		}
		var ops []coordinator.Op
		for _, name := range combine(sets) {
			ops = append(ops, addMember(name))
		}
		c.int(int64(len(ops)))
		return c.become(c.key(1), ops)
	}
}

// storeScores stores a sorted set, and answers how many members it has.
func (c *Call) storeScores(into kv.Key, scores map[string]float64) error {
	ops := make([]coordinator.Op, 0, len(scores))
	for name, score := range scores {
		ops = append(ops, scored(name, score))
	}
	c.int(int64(len(ops)))
	return c.become(into, ops)
}

func storeRange(c *Call) error {
	one := *c
	one.args = slices.Concat([][]byte{[]byte("zrange")}, c.args[2:])
	s, err := one.selection(selection{})
	if err != nil {
		return err
	}
	found, err := one.selected(c.key(2), s)
	if err != nil {
		return err
	}
	scores := make(map[string]float64, len(found))
	for _, m := range found {
		scores[m.Name] = m.Score.Float()
	}
	if s.by == byName { // which looks at no scores
		for name := range scores {
			item, err := c.lookUp(c.key(2), kv.ItemZSet, []byte(name))
			if err != nil {
				return err
			}
			scores[name] = scoreOf(item[0])
		}
	}
	return c.storeScores(c.key(1), scores)
}
