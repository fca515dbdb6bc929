package datatypes

import (
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// The commands in this file involve several keys. They run atomically at the keys' common home, the replica
// that orders their writes.

const storeFlags = command.Writes | command.RunsAtHome

// MultiKeyCommands are the commands that write to a key after reading other keys, such as COPY and RENAME.
var MultiKeyCommands = []command.Spec{
	{
		Name: "copy", Syntax: "source destination [REPLACE]", Arity: -3, Flags: command.Writes | command.RunsAtHome, Keys: command.TwoKeys,
		Run: handleCopy, Summary: "Copies a key of any type.",
	},
	{
		Name: "msetnx", Syntax: "key value [key value ...]", Arity: -3, Flags: command.Writes | command.RunsAtHome,
		Keys: command.KeySpec{First: 1, Last: -1, Step: 2}, Run: handleMSetNX, Summary: "Sets several keys only if none of them exists.",
	},
	{
		Name: "rename", Syntax: "key newkey", Arity: 3, Flags: command.Writes | command.RunsAtHome, Keys: command.TwoKeys, Run: handleRename,
		Summary: "Renames a key, replacing the destination.",
	},
	{
		Name: "renamenx", Syntax: "key newkey", Arity: 3, Flags: command.Writes | command.RunsAtHome | command.Fast, Keys: command.TwoKeys,
		Run: handleRename, Summary: "Renames a key only if the destination does not exist.",
	},
	{
		Name: "sdiffstore", Syntax: "destination key [key ...]", Arity: -3, Flags: storeFlags, Keys: command.AllKeys,
		Run: setStoreHandler(subtractSets, findFirst), Summary: "Stores the members of the first set that are in no other.",
	},
	{
		Name: "sinterstore", Syntax: "destination key [key ...]", Arity: -3, Flags: storeFlags, Keys: command.AllKeys,
		Run: setStoreHandler(intersectSets, findSmallest), Summary: "Stores the members that are in all sets.",
	},
	{
		Name: "smove", Syntax: "source destination member", Arity: 4, Flags: command.Writes | command.RunsAtHome | command.Fast,
		Keys: command.TwoKeys, Run: handleSMove, Summary: "Moves a member from one set to another.",
	},
	{
		Name: "sunionstore", Syntax: "destination key [key ...]", Arity: -3, Flags: storeFlags, Keys: command.AllKeys,
		Run: setStoreHandler(uniteSets, nil), Summary: "Stores the members that are in any set.",
	},
	{
		Name: "zdiffstore", Syntax: "destination numkeys key [key ...]", Arity: -4, Flags: storeFlags, Keys: command.DestAndCountedKeys,
		Run: handleZDiff, Summary: "Stores the members of the first sorted set that are in no other.",
	},
	{
		Name: "zinterstore", Syntax: "destination " + combinedSyntax, Arity: -4, Flags: storeFlags, Keys: command.DestAndCountedKeys,
		Run: handleZInter, Summary: "Stores the members that are in all sorted sets.",
	},
	{
		Name: "zrangestore", Syntax: "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]", Arity: -5, Flags: storeFlags,
		Keys: command.TwoKeys, Run: handleZRangeStore, Summary: "Stores the members in a range.",
	},
	{
		Name: "zunionstore", Syntax: "destination " + combinedSyntax, Arity: -4, Flags: storeFlags, Keys: command.DestAndCountedKeys,
		Run: handleZUnion, Summary: "Stores the members that are in any sorted set.",
	},
}

// copyContents replaces the destination key with a copy of the source key. It reports whether the source
// exists, and changes nothing otherwise.
func copyContents(c *command.Call, to, from kv.Key) (exists bool, err error) {
	ops, err := c.ReadContents(from)
	if err != nil || len(ops) == 0 {
		return false, err
	}
	return true, replaceContents(c, to, ops)
}

// replaceContents deletes a key and then applies the operations to it.
func replaceContents(c *command.Call, key kv.Key, ops []coordinator.Op) error {
	if _, err := c.DeleteKey(key); err != nil || len(ops) == 0 {
		return err
	}
	_, err := c.Mutate(key, coordinator.PreconditionNone, ops...)
	return err
}

func handleRename(c *command.Call) error {
	from, to, onlyNew := c.Key(1), c.Key(2), command.Lower(c.Args[0]) == "renamenx"
	_, exists, err := readKeyInfo(c, from)
	if err != nil {
		return err
	}
	if !exists {
		return proto.ErrNoSuchKey
	}
	_, taken, err := readKeyInfo(c, to)
	if err != nil {
		return err
	}
	if stays := from == to || onlyNew && taken; !stays {
		if _, err = copyContents(c, to, from); err == nil {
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

func handleCopy(c *command.Call) error {
	from, to, replaces := c.Key(1), c.Key(2), false
	for i := 3; i < len(c.Args); i++ {
		if !c.IsOption(i, "REPLACE") {
			return proto.ErrSyntax
		}
		replaces = true
	}
	if from == to {
		return proto.Errorf("source and destination objects are the same")
	}
	_, taken, err := readKeyInfo(c, to)
	if err != nil || taken && !replaces {
		c.WriteBool(false)
		return err
	}
	exists, err := copyContents(c, to, from)
	c.WriteBool(exists)
	return err
}

func handleMSetNX(c *command.Call) error {
	if len(c.Args)%2 == 0 {
		return proto.WrongArity("msetnx")
	}
	for i := 1; i < len(c.Args); i += 2 {
		if _, exists, err := readKeyInfo(c, c.Key(i)); err != nil || exists {
			c.WriteBool(false)
			return err
		}
	}
	err := handleMSet(c)
	c.Buf = c.Buf[:0]
	c.WriteBool(true)
	return err
}

func handleSMove(c *command.Call) error {
	from, to, member := c.Key(1), c.Key(2), c.Args[3]
	_, exists, err := readKeyInfo(c, from)
	if err != nil || !exists {
		c.WriteBool(false)
		return err
	}
	found, err := readItems(c, from, kv.ItemSet, member)
	if err == nil {
		err = checkType(c, to, kv.ItemSet)
	}
	if err != nil || !found[0].Exists {
		c.WriteBool(false)
		return err
	}
	if from != to {
		if _, err = removeItems(c, from, kv.ItemSet, string(member)); err == nil {
			_, err = c.Apply(to, addMemberOp(string(member)))
		}
	}
	c.WriteBool(true)
	return err
}

// maxStoredItems is more than one commit can hold. A larger result is refused before its operations take memory.
const maxStoredItems = 300_000

var errResultTooLarge = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied, Message: "the result is too large to be stored by one command: store it in parts",
}

// setStoreHandler returns the handler of SDIFFSTORE, SINTERSTORE or SUNIONSTORE.
func setStoreHandler(combine func([][]string) []string, findBase baseFinder) func(*command.Call) error {
	return func(c *command.Call) error {
		sets, err := readSets(c, c.Args[2:], findBase)
		if err != nil {
			return err
		}
		names := combine(sets)
		if len(names) > maxStoredItems {
			return errResultTooLarge
		}
		ops := make([]coordinator.Op, 0, len(names))
		for _, name := range names {
			ops = append(ops, addMemberOp(name))
		}
		c.WriteInt(int64(len(ops)))
		return replaceContents(c, c.Key(1), ops)
	}
}

// storeScores replaces a key with a sorted set, and replies with the number of members.
func storeScores(c *command.Call, into kv.Key, scores map[string]float64) error {
	if len(scores) > maxStoredItems {
		return errResultTooLarge
	}
	ops := make([]coordinator.Op, 0, len(scores))
	for name, score := range scores {
		ops = append(ops, setScoreOp(name, score))
	}
	c.WriteInt(int64(len(ops)))
	return replaceContents(c, into, ops)
}

func handleZRangeStore(c *command.Call) error {
	one := *c
	one.Args = slices.Concat([][]byte{[]byte("zrange")}, c.Args[2:])
	s, err := parseSelection(&one, selection{})
	if err != nil {
		return err
	}
	found, err := selectMembers(&one, c.Key(2), s)
	if err != nil {
		return err
	}
	scores := make(map[string]float64, len(found))
	for _, m := range found {
		scores[m.Name] = m.Score.Float()
	}
	if s.by == byName { // a BYLEX range is read without scores, so fetch them
		for name := range scores {
			item, err := readItems(c, c.Key(2), kv.ItemZSet, []byte(name))
			if err != nil {
				return err
			}
			scores[name] = scoreOf(item[0])
		}
	}
	return storeScores(c, c.Key(1), scores)
}
