package resp

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file has commands that make one key of others. They are done at the home of all of them.

const storeFlags = Writes | RunsAtHome

var MultiKeyCommands = []Spec{
	{
		Name: "copy", Syntax: "source destination [REPLACE]", Arity: -3, Flags: Writes | RunsAtHome, Keys: TwoKeys, Run: handleCopy,
		Summary: "Copies a key, with all that stands under it.",
	},
	{
		Name: "msetnx", Syntax: "key value [key value ...]", Arity: -3, Flags: Writes | RunsAtHome, Keys: KeySpec{First: 1, Last: -1, Step: 2},
		Run: handleMSetNX, Summary: "Sets values of several keys, if none of them exists.",
	},
	{
		Name: "rename", Syntax: "key newkey", Arity: 3, Flags: Writes | RunsAtHome, Keys: TwoKeys, Run: handleRename,
		Summary: "Gives a key another name, in place of what had that.",
	},
	{
		Name: "renamenx", Syntax: "key newkey", Arity: 3, Flags: Writes | RunsAtHome | Fast, Keys: TwoKeys, Run: handleRename,
		Summary: "Gives a key another name that no key has.",
	},
	{
		Name: "sdiffstore", Syntax: "destination key [key ...]", Arity: -3, Flags: storeFlags, Keys: AllKeys, Run: setStoreHandler(subtractSets),
		Summary: "Stores the members of the first set that are in no other.",
	},
	{
		Name: "sinterstore", Syntax: "destination key [key ...]", Arity: -3, Flags: storeFlags, Keys: AllKeys, Run: setStoreHandler(intersectSets),
		Summary: "Stores the members that are in all sets.",
	},
	{
		Name: "smove", Syntax: "source destination member", Arity: 4, Flags: Writes | RunsAtHome | Fast, Keys: TwoKeys, Run: handleSMove,
		Summary: "Moves a member from one set to another.",
	},
	{
		Name: "sunionstore", Syntax: "destination key [key ...]", Arity: -3, Flags: storeFlags, Keys: AllKeys, Run: setStoreHandler(uniteSets),
		Summary: "Stores the members that are in any set.",
	},
	{
		Name: "zdiffstore", Syntax: "destination numkeys key [key ...]", Arity: -4, Flags: storeFlags, Keys: DestAndCountedKeys, Run: handleZDiff,
		Summary: "Stores the members of the first sorted set that are in no other.",
	},
	{
		Name: "zinterstore", Syntax: "destination " + combinedSyntax, Arity: -4, Flags: storeFlags, Keys: DestAndCountedKeys, Run: handleZInter,
		Summary: "Stores the members that are in all sorted sets.",
	},
	{
		Name: "zrangestore", Syntax: "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]", Arity: -5, Flags: storeFlags, Keys: TwoKeys,
		Run: handleZRangeStore, Summary: "Stores the members in a range.",
	},
	{
		Name: "zunionstore", Syntax: "destination " + combinedSyntax, Arity: -4, Flags: storeFlags, Keys: DestAndCountedKeys, Run: handleZUnion,
		Summary: "Stores the members that are in any sorted set.",
	},
}

// copyContents has one key become as another is, and reports whether that is there.
func (c *Call) copyContents(to, from kv.Key) (there bool, err error) {
	ops, _, err := c.ReadContents(from, coordinator.Item{}, math.MaxInt)
	if err != nil || len(ops) == 0 {
		return false, err
	}
	return true, c.replaceContents(to, ops)
}

// replaceContents puts what the operations make in the place of all that stands under a key.
func (c *Call) replaceContents(key kv.Key, ops []coordinator.Op) error {
	if _, err := c.DeleteKey(key); err != nil || len(ops) == 0 {
		return err
	}
	_, err := c.Store().Edit(c.Ctx, coordinator.Edit{Options: c.Options(), Key: key, Ops: ops})
	return err
}

func handleRename(c *Call) error {
	from, to, onlyNew := c.Key(1), c.Key(2), Lower(c.Args[0]) == "renamenx"
	_, there, err := c.readKeyInfo(from)
	if err != nil {
		return err
	}
	if !there {
		return ErrNoSuchKey
	}
	_, taken, err := c.readKeyInfo(to)
	if err != nil {
		return err
	}
	if stays := from == to || onlyNew && taken; !stays {
		if _, err = c.copyContents(to, from); err == nil {
			_, err = c.DeleteKey(from)
		}
	}
	if onlyNew {
		c.WriteBool(!taken)
	} else {
		c.WriteOK()
	}
	return err
}

func handleCopy(c *Call) error {
	from, to, replaces := c.Key(1), c.Key(2), false
	for i := 3; i < len(c.Args); i++ {
		if !c.IsOption(i, "REPLACE") {
			return ErrSyntax
		}
		replaces = true
	}
	if from == to {
		return Errorf("source and destination objects are the same")
	}
	_, taken, err := c.readKeyInfo(to)
	if err != nil || taken && !replaces {
		c.WriteBool(false)
		return err
	}
	there, err := c.copyContents(to, from)
	c.WriteBool(there)
	return err
}

func handleMSetNX(c *Call) error {
	if len(c.Args)%2 == 0 {
		return WrongArity("msetnx")
	}
	for i := 1; i < len(c.Args); i += 2 {
		if _, there, err := c.readKeyInfo(c.Key(i)); err != nil || there {
			c.WriteBool(false)
			return err
		}
	}
	err := handleMSet(c)
	c.Buf = c.Buf[:0]
	c.WriteBool(true)
	return err
}

func handleSMove(c *Call) error {
	from, to, member := c.Key(1), c.Key(2), c.Args[3]
	_, there, err := c.readKeyInfo(from)
	if err != nil || !there {
		c.WriteBool(false)
		return err
	}
	found, err := c.readItems(from, kv.ItemSet, member)
	if err == nil {
		err = c.checkType(to, kv.ItemSet)
	}
	if err != nil || !found[0].There {
		c.WriteBool(false)
		return err
	}
	if from != to {
		if _, err = c.removeItems(from, kv.ItemSet, string(member)); err == nil {
			_, err = c.Apply(to, addMemberOp(string(member)))
		}
	}
	c.WriteBool(true)
	return err
}

// setStoreHandler stores what is made of the sets that the words from the third on name.
func setStoreHandler(combine func([][]string) []string) func(*Call) error {
	return func(c *Call) error {
		sets, err := c.readSets(c.Args[2:])
		if err != nil {
			return err
		}
		var ops []coordinator.Op
		for _, name := range combine(sets) {
			ops = append(ops, addMemberOp(name))
		}
		c.WriteInt(int64(len(ops)))
		return c.replaceContents(c.Key(1), ops)
	}
}

// storeScores stores a sorted set, and answers how many members it has.
func (c *Call) storeScores(into kv.Key, scores map[string]float64) error {
	ops := make([]coordinator.Op, 0, len(scores))
	for name, score := range scores {
		ops = append(ops, setScoreOp(name, score))
	}
	c.WriteInt(int64(len(ops)))
	return c.replaceContents(into, ops)
}

func handleZRangeStore(c *Call) error {
	one := *c
	one.Args = slices.Concat([][]byte{[]byte("zrange")}, c.Args[2:])
	s, err := one.parseSelection(selection{})
	if err != nil {
		return err
	}
	found, err := one.selectMembers(c.Key(2), s)
	if err != nil {
		return err
	}
	scores := make(map[string]float64, len(found))
	for _, m := range found {
		scores[m.Name] = m.Score.Float()
	}
	if s.by == byName { // which looks at no scores
		for name := range scores {
			item, err := c.readItems(c.Key(2), kv.ItemZSet, []byte(name))
			if err != nil {
				return err
			}
			scores[name] = scoreOf(item[0])
		}
	}
	return c.storeScores(c.Key(1), scores)
}
