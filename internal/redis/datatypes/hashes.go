package datatypes

import (
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// HashCommands are the commands on hashes.
var HashCommands = []command.Spec{
	{
		Name: "hdel", Syntax: "key field [field ...]", Arity: -3, Flags: command.Writes | command.Fast, Keys: command.OneKey,
		Run:     func(c *command.Call) error { return removeNamedItems(c, kv.ItemHash) },
		Summary: "Removes fields and returns how many existed.",
	},
	{
		Name: "hexists", Syntax: "key field", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleHExists,
		Summary: "Reports whether a field exists.",
	},
	{
		Name: "hget", Syntax: "key field", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleHGet,
		Summary: "Returns the value of a field.",
	},
	{
		Name: "hgetall", Syntax: "key", Arity: 2, Flags: command.Reads, Keys: command.OneKey, Run: handleHGetAll,
		Summary: "Returns all fields with their values.",
		Differs: noteSorted,
	},
	{
		Name: "hincrby", Syntax: "key field increment", Arity: 4, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: handleHIncrBy,
		Summary: "Increments the integer value of a field.",
		Differs: noteIntegerRange,
	},
	{
		Name: "hincrbyfloat", Syntax: "key field increment", Arity: 4, Flags: command.Writes | command.Fast, Keys: command.OneKey,
		Run: handleHIncrByFloat, Summary: "Increments the floating-point value of a field.", Differs: noteFloats,
	},
	{
		Name: "hkeys", Syntax: "key", Arity: 2, Flags: command.Reads, Keys: command.OneKey, Run: handleHKeys,
		Summary: "Returns the names of all fields.", Differs: noteSorted,
	},
	{
		Name: "hlen", Syntax: "key", Arity: 2, Flags: command.Reads | command.Fast, Keys: command.OneKey,
		Run:     func(c *command.Call) error { return writeItemCount(c, kv.ItemHash) },
		Summary: "Returns the number of fields.",
	},
	{
		Name: "hmget", Syntax: "key field [field ...]", Arity: -3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleHMGet,
		Summary: "Returns the values of fields.",
	},
	{
		Name: "hmset", Syntax: "key field value [field value ...]", Arity: -4, Flags: command.Writes | command.Fast, Keys: command.OneKey,
		Run: handleHMSet, Summary: "Sets fields.",
	},
	{
		Name: "hrandfield", Syntax: "key [count [WITHVALUES]]", Arity: -2, Flags: command.Reads, Keys: command.OneKey, Run: handleHRandField,
		Summary: "Returns fields chosen at random.",
	},
	{
		Name: "hscan", Syntax: "key cursor [MATCH pattern] [COUNT count]", Arity: -3, Flags: command.Reads | command.Iterates,
		Keys: command.OneKey, Run: handleHScan, Summary: "Iterates over the fields of a hash.",
	},
	{
		Name: "hset", Syntax: "key field value [field value ...]", Arity: -4, Flags: command.Writes | command.Fast, Keys: command.OneKey,
		Run: handleHSet, Summary: "Sets fields, and returns how many are new.",
	},
	{
		Name: "hsetnx", Syntax: "key field value", Arity: 4, Flags: command.Writes | command.Fast | command.RunsAtHome, Keys: command.OneKey,
		Run: handleHSetNX, Summary: "Sets a field only if it does not exist.",
	},
	{
		Name: "hstrlen", Syntax: "key field", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleHStrLen,
		Summary: "Returns the length of the value of a field.",
	},
	{
		Name: "hvals", Syntax: "key", Arity: 2, Flags: command.Reads, Keys: command.OneKey, Run: handleHVals,
		Summary: "Returns the values of all fields.", Differs: noteSorted,
	},
}

// fieldOpAt returns op as an operation on the hash field that argument i names.
func fieldOpAt(c *command.Call, i int, op coordinator.Op) coordinator.Op {
	return itemOp(op, kv.ItemHash, c.Text(i))
}

// readField reads the hash field that follows the key in the arguments.
func readField(c *command.Call) (entry, error) {
	found, err := readItems(c, c.Key(1), kv.ItemHash, c.Args[2])
	if err != nil {
		return entry{}, err
	}
	return found[0], nil
}

func handleHExists(c *command.Call) error {
	field, err := readField(c)
	c.WriteBool(field.Exists)
	return err
}

func handleHGet(c *command.Call) error {
	field, err := readField(c)
	writeOrNull(c, field.Data, field.Exists)
	return err
}

func handleHStrLen(c *command.Call) error {
	field, err := readField(c)
	c.WriteInt(int64(len(field.Data)))
	return err
}

func handleHMGet(c *command.Call) error {
	return writeNamedItems(c, kv.ItemHash, func(field entry) { writeOrNull(c, field.Data, field.Exists) })
}

func handleHGetAll(c *command.Call) error {
	fields, err := listItems(c, c.Key(1), coordinator.Range{Kind: kv.ItemHash}, false)
	if err != nil {
		return err
	}
	c.WriteMap(len(fields))
	for _, f := range fields {
		c.WriteText(f.Name)
		c.WriteBulk(f.Data)
	}
	return nil
}

func handleHKeys(c *command.Call) error {
	fields, err := listItems(c, c.Key(1), coordinator.Range{Kind: kv.ItemHash}, true)
	if err != nil {
		return err
	}
	c.WriteArray(len(fields))
	writeNames(c, fields)
	return nil
}

func handleHVals(c *command.Call) error {
	fields, err := listItems(c, c.Key(1), coordinator.Range{Kind: kv.ItemHash}, false)
	if err != nil {
		return err
	}
	c.WriteArray(len(fields))
	for _, f := range fields {
		c.WriteBulk(f.Data)
	}
	return nil
}

func handleHScan(c *command.Call) error {
	return scanItems(c, kv.ItemHash, 2, func(f entry) {
		c.WriteText(f.Name)
		c.WriteBulk(f.Data)
	})
}

func handleHRandField(c *command.Call) error {
	return writeRandomItems(c, kv.ItemHash, "WITHVALUES", func(field *entry) { c.WriteBulk(field.Data) })
}

// writeRandomItems implements HRANDFIELD and ZRANDMEMBER. If the command has the given option, writeValue
// writes each item's value after its name.
func writeRandomItems(c *command.Call, kind kv.ItemKind, option string, writeValue func(*entry)) error {
	withValues := c.IsOption(3, option)
	if len(c.Args) > 4 || len(c.Args) == 4 && !withValues {
		return proto.ErrSyntax
	}
	n, single, err := c.ParseCount()
	if err != nil {
		return err
	}
	fields, err := sampleItems(c, kind, n, !withValues)
	switch {
	case err != nil:
		return err
	case single && len(fields) == 0:
		c.WriteNull()
	case single:
		c.WriteText(fields[0].Name)
	case withValues:
		c.WritePairs(len(fields), func(i int) {
			c.WriteText(fields[i].Name)
			writeValue(fields[i])
		})
	default:
		c.WriteArray(len(fields))
		writeSampleNames(c, fields)
	}
	return nil
}

// setFields stores the field-value pairs in the arguments, and returns the number of fields that were
// created.
func setFields(c *command.Call) (int64, error) {
	if len(c.Args)%2 != 0 {
		return 0, proto.WrongArity(command.Lower(c.Args[0]))
	}
	return sumParts(c.Args[2:], func(part [][]byte) (int, error) {
		set := newOpSet(len(part) / 2)
		for pair := range slices.Chunk(part, 2) {
			set.putOp(itemOp(coordinator.Op{Verb: coordinator.VerbSet, Value: append([]byte{}, pair[1]...)}, kv.ItemHash, string(pair[0])))
		}
		return set.countCreated(c)
	})
}

func handleHSet(c *command.Call) error {
	created, err := setFields(c)
	c.WriteInt(created)
	return err
}

func handleHMSet(c *command.Call) error {
	_, err := setFields(c)
	c.WriteOK()
	return err
}

func handleHSetNX(c *command.Call) error {
	op := fieldOpAt(c, 2, coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(3), Exclusive: true})
	_, err := c.Apply(c.Key(1), op)
	written := err == nil
	if proto.HasCode(err, kv.CodePrecondition) {
		err = nil
	}
	c.WriteBool(written)
	return err
}

const (
	errFieldNotInteger = proto.Error("ERR hash value is not an integer")
	errFieldNotFloat   = proto.Error("ERR hash value is not a float")
)

func handleHIncrBy(c *command.Call) error {
	by, err := c.Int(3)
	if err != nil {
		return err
	}
	return incrementAndReply(c, fieldOpAt(c, 2, coordinator.Op{Amount: kv.Number{Whole: by}, Whole: true}), errFieldNotInteger)
}

func handleHIncrByFloat(c *command.Call) error {
	by, err := c.FiniteFloat(3)
	if err != nil {
		return err
	}
	return incrementAndReply(c, fieldOpAt(c, 2, coordinator.Op{Amount: kv.NumberOf(by)}), errFieldNotFloat)
}
