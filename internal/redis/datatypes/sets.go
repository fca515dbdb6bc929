package datatypes

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// SetCommands are the commands on sets.
var SetCommands = []command.Spec{
	{
		Name: "sadd", Syntax: "key member [member ...]", Arity: -3, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: handleSAdd,
		Summary: "Adds members, and returns how many are new.",
	},
	{
		Name: "scard", Syntax: "key", Arity: 2, Flags: command.Reads | command.Fast, Keys: command.OneKey,
		Run:     func(c *command.Call) error { return writeItemCount(c, kv.ItemSet) },
		Summary: "Returns the number of members.",
	},
	{
		Name: "sdiff", Syntax: "key [key ...]", Arity: -2, Flags: command.Reads, Keys: command.AllKeys,
		Run:     setCombineHandler(subtractSets, findFirst),
		Summary: "Returns the members of the first set that are in none of the others.",
	},
	{
		Name: "sinter", Syntax: "key [key ...]", Arity: -2, Flags: command.Reads, Keys: command.AllKeys,
		Run:     setCombineHandler(intersectSets, findSmallest),
		Summary: "Returns the members that are in all sets.",
	},
	{
		Name: "sintercard", Syntax: "numkeys key [key ...] [LIMIT limit]", Arity: -3, Flags: command.Reads, Keys: command.CountedKeys,
		Run: handleSInterCard, Summary: "Returns how many members are in all sets.",
	},
	{
		Name: "sismember", Syntax: "key member", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleSIsMember,
		Summary: "Reports whether a member exists.",
	},
	{
		Name: "smembers", Syntax: "key", Arity: 2, Flags: command.Reads, Keys: command.OneKey, Run: handleSMembers,
		Summary: "Returns all members.", Differs: noteSorted,
	},
	{
		Name: "smismember", Syntax: "key member [member ...]", Arity: -3, Flags: command.Reads | command.Fast, Keys: command.OneKey,
		Run: handleSMIsMember, Summary: "Reports for each member whether it exists.",
	},
	{
		Name: "spop", Syntax: "key [count]", Arity: -2, Flags: command.Writes | command.RunsAtHome, Keys: command.OneKey, Run: handleSPop,
		Summary: "Removes members chosen at random, and returns them.",
	},
	{
		Name: "srandmember", Syntax: "key [count]", Arity: -2, Flags: command.Reads, Keys: command.OneKey, Run: handleSRandMember,
		Summary: "Returns members chosen at random.",
	},
	{
		Name: "srem", Syntax: "key member [member ...]", Arity: -3, Flags: command.Writes | command.Fast, Keys: command.OneKey,
		Run:     func(c *command.Call) error { return removeNamedItems(c, kv.ItemSet) },
		Summary: "Removes members and returns how many existed.",
	},
	{
		Name: "sscan", Syntax: "key cursor [MATCH pattern] [COUNT count]", Arity: -3, Flags: command.Reads | command.Iterates,
		Keys: command.OneKey, Run: handleSScan, Summary: "Iterates over the members of a set.",
	},
	{
		Name: "sunion", Syntax: "key [key ...]", Arity: -2, Flags: command.Reads, Keys: command.AllKeys,
		Run:     setCombineHandler(uniteSets, nil),
		Summary: "Returns the members that are in any set.",
	},
}

func handleSAdd(c *command.Call) error {
	created, err := sumParts(c.Args[2:], func(part [][]byte) (int, error) {
		add := newOpSet(len(part))
		for _, name := range part {
			add.putOp(addMemberOp(string(name)))
		}
		return add.countCreated(c)
	})
	c.WriteInt(created)
	return err
}

func handleSIsMember(c *command.Call) error {
	found, err := readItems(c, c.Key(1), kv.ItemSet, c.Args[2])
	if err != nil {
		return err
	}
	c.WriteBool(found[0].Exists)
	return nil
}

func handleSMIsMember(c *command.Call) error {
	return writeNamedItems(c, kv.ItemSet, func(m entry) { c.WriteBool(m.Exists) })
}

func handleSMembers(c *command.Call) error {
	members, err := listItems(c, c.Key(1), coordinator.Range{Kind: kv.ItemSet}, true)
	if err != nil {
		return err
	}
	c.WriteSet(len(members))
	writeNames(c, members)
	return nil
}

func handleSScan(c *command.Call) error {
	return scanItems(c, kv.ItemSet, 1, func(m entry) { c.WriteText(m.Name) })
}

func handleSRandMember(c *command.Call) error {
	if len(c.Args) > 3 {
		return proto.ErrSyntax
	}
	n, single, err := c.ParseCount()
	if err != nil {
		return err
	}
	members, err := sampleItems(c, kv.ItemSet, n, true)
	switch {
	case err != nil:
		return err
	case !single:
		c.WriteArray(len(members))
		writeSampleNames(c, members)
	case len(members) == 0:
		c.WriteNull()
	default:
		c.WriteText(members[0].Name)
	}
	return nil
}

func handleSPop(c *command.Call) error {
	n, single, err := c.ParsePopCount()
	if err != nil {
		return err
	}
	members, err := sampleItems(c, kv.ItemSet, n, true)
	if err != nil {
		return err
	}
	names := make([]string, len(members))
	for i, m := range members {
		names[i] = m.Name
	}
	if _, err := removeItems(c, c.Key(1), kv.ItemSet, names...); err != nil {
		return err
	}
	switch {
	case !single:
		c.WriteSet(len(names))
		writeSampleNames(c, members)
	case len(names) == 0:
		c.WriteNull()
	default:
		c.WriteText(names[0])
	}
	return nil
}

// readSets returns the members of each named set that can affect the result, in bytewise order.
func readSets(c *command.Call, names [][]byte, findBase baseFinder) ([][]string, error) {
	operands, err := readOperands(c, names, kv.ItemSet, findBase)
	return listMemberNames(operands), err
}

// setCombineHandler returns the handler of SDIFF, SINTER or SUNION.
func setCombineHandler(combine func([][]string) []string, findBase baseFinder) func(*command.Call) error {
	return func(c *command.Call) error {
		sets, err := readSets(c, c.Args[1:], findBase)
		if err != nil {
			return err
		}
		all := combine(sets)
		c.WriteSet(len(all))
		for _, name := range all {
			c.WriteText(name)
		}
		return nil
	}
}

func uniteSets(sets [][]string) []string {
	all := slices.Concat(sets...)
	slices.Sort(all)
	return slices.Compact(all)
}

// intersectSets returns the members that are in all sets. The search for a member stops at the first set that
// lacks it.
func intersectSets(sets [][]string) []string {
	return slices.DeleteFunc(sets[0], func(name string) bool {
		return slices.ContainsFunc(sets[1:], func(other []string) bool {
			_, exists := slices.BinarySearch(other, name)
			return !exists
		})
	})
}

// subtractSets returns the members of the first set that are in no other. It merges the other sets first,
// because each remaining member would otherwise cost a search in every set.
func subtractSets(sets [][]string) []string {
	others := uniteSets(sets[1:])
	return slices.DeleteFunc(sets[0], func(name string) bool {
		_, exists := slices.BinarySearch(others, name)
		return exists
	})
}

// parseCountedKeys parses "numkeys key..." starting at argument i. It returns the keys and the position of
// the next argument.
func parseCountedKeys(c *command.Call, i int) (names [][]byte, rest int, err error) {
	n, err := c.Int(i)
	if err != nil || n < 1 {
		return nil, 0, proto.Errorf("numkeys should be greater than 0")
	}
	if n > int64(len(c.Args)-i-1) {
		return nil, 0, proto.Errorf("Number of keys can't be greater than number of args")
	}
	rest = i + 1 + int(n)
	return c.Args[i+1 : rest], rest, nil
}

func handleSInterCard(c *command.Call) error { return writeCommonCount(c, kv.ItemSet) }

// writeCommonCount implements SINTERCARD and ZINTERCARD.
func writeCommonCount(c *command.Call, kind kv.ItemKind) error {
	names, rest, err := parseCountedKeys(c, 1)
	if err != nil {
		return err
	}
	limit, err := parseCardLimit(c, rest)
	if err != nil {
		return err
	}
	n, err := countCommon(c, names, kind, limit)
	c.WriteInt(min(n, limit))
	return err
}

// parseCardLimit parses the optional "LIMIT limit" of SINTERCARD or ZINTERCARD at argument i. Without a limit
// it returns [math.MaxInt64].
func parseCardLimit(c *command.Call, i int) (int64, error) {
	if i == len(c.Args) {
		return math.MaxInt64, nil
	}
	if !c.IsOption(i, "LIMIT") || i+2 != len(c.Args) {
		return 0, proto.ErrSyntax
	}
	n, err := c.Int(i + 1)
	if err != nil || n < 0 {
		return 0, proto.Errorf("LIMIT can't be negative")
	}
	if n == 0 {
		n = math.MaxInt64
	}
	return n, nil
}
