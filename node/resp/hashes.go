package resp

import (
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

var HashCommands = []Spec{
	{
		Name: "hdel", Syntax: "key field [field ...]", Arity: -3, Flags: Writes | Fast, Keys: OneKey,
		Run:     func(c *Call) error { return c.removeNamedItems(kv.ItemHash) },
		Summary: "Removes fields, and returns how many there were.",
	},
	{
		Name: "hexists", Syntax: "key field", Arity: 3, Flags: Reads | Fast, Keys: OneKey, Run: handleHExists,
		Summary: "Returns whether there is a field.",
	},
	{
		Name: "hget", Syntax: "key field", Arity: 3, Flags: Reads | Fast, Keys: OneKey, Run: handleHGet,
		Summary: "Returns the value of a field.",
	},
	{
		Name: "hgetall", Syntax: "key", Arity: 2, Flags: Reads, Keys: OneKey, Run: handleHGetAll,
		Summary: "Returns all fields with their values.",
		Differs: notePaged,
	},
	{
		Name: "hincrby", Syntax: "key field increment", Arity: 4, Flags: Writes | Fast, Keys: OneKey, Run: handleHIncrBy,
		Summary: "Adds to the whole number of a field.",
		Differs: noteIntegerRange,
	},
	{
		Name: "hincrbyfloat", Syntax: "key field increment", Arity: 4, Flags: Writes | Fast, Keys: OneKey, Run: handleHIncrByFloat,
		Summary: "Adds to the number of a field.",
		Differs: noteFloats,
	},
	{
		Name: "hkeys", Syntax: "key", Arity: 2, Flags: Reads, Keys: OneKey, Run: handleHKeys,
		Summary: "Returns the names of all fields.", Differs: notePaged,
	},
	{
		Name: "hlen", Syntax: "key", Arity: 2, Flags: Reads | Fast, Keys: OneKey,
		Run:     func(c *Call) error { return c.writeItemCount(kv.ItemHash) },
		Summary: "Returns how many fields there are.",
	},
	{
		Name: "hmget", Syntax: "key field [field ...]", Arity: -3, Flags: Reads | Fast, Keys: OneKey, Run: handleHMGet,
		Summary: "Returns the values of fields.",
	},
	{
		Name: "hmset", Syntax: "key field value [field value ...]", Arity: -4, Flags: Writes | Fast, Keys: OneKey, Run: handleHMSet,
		Summary: "Sets fields.",
	},
	{
		Name: "hrandfield", Syntax: "key [count [WITHVALUES]]", Arity: -2, Flags: Reads, Keys: OneKey, Run: handleHRandField,
		Summary: "Returns fields chosen at random.",
		Differs: noteLinearTime,
	},
	{
		Name: "hscan", Syntax: "key cursor [MATCH pattern] [COUNT count]", Arity: -3, Flags: Reads, Keys: OneKey, Run: handleHScan,
		Summary: "Returns some fields, and a cursor for the next.",
	},
	{
		Name: "hset", Syntax: "key field value [field value ...]", Arity: -4, Flags: Writes | Fast, Keys: OneKey, Run: handleHSet,
		Summary: "Sets fields, and returns how many are new.",
	},
	{
		Name: "hsetnx", Syntax: "key field value", Arity: 4, Flags: Writes | Fast | RunsAtHome, Keys: OneKey, Run: handleHSetNX,
		Summary: "Sets a field that does not exist.",
	},
	{
		Name: "hstrlen", Syntax: "key field", Arity: 3, Flags: Reads | Fast, Keys: OneKey, Run: handleHStrLen,
		Summary: "Returns the length of the value of a field.",
	},
	{
		Name: "hvals", Syntax: "key", Arity: 2, Flags: Reads, Keys: OneKey, Run: handleHVals,
		Summary: "Returns the values of all fields.", Differs: notePaged,
	},
}

// fieldOpAt returns op as an operation on the field that the i-th word names.
func (c *Call) fieldOpAt(i int, op coordinator.Op) coordinator.Op {
	return itemOp(op, kv.ItemHash, c.Text(i))
}

// readField returns the field that the third word names.
func (c *Call) readField() (coordinator.Shown, error) {
	found, err := c.readItems(c.Key(1), kv.ItemHash, c.Args[2])
	if err != nil {
		return coordinator.Shown{}, err
	}
	return found[0], nil
}

func handleHExists(c *Call) error {
	field, err := c.readField()
	c.WriteBool(field.There)
	return err
}

func handleHGet(c *Call) error {
	field, err := c.readField()
	c.writeEntry(field)
	return err
}

func handleHStrLen(c *Call) error {
	field, err := c.readField()
	c.WriteInt(int64(len(field.Data)))
	return err
}

func handleHMGet(c *Call) error {
	fields, err := c.readItems(c.Key(1), kv.ItemHash, c.Args[2:]...)
	if err != nil {
		return err
	}
	c.WriteArray(len(fields))
	for _, f := range fields {
		c.writeEntry(f)
	}
	return nil
}

func handleHGetAll(c *Call) error {
	fields, err := c.listItems(c.Key(1), coordinator.Range{Kind: kv.ItemHash}, false)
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

func handleHKeys(c *Call) error {
	fields, err := c.listItems(c.Key(1), coordinator.Range{Kind: kv.ItemHash}, true)
	if err != nil {
		return err
	}
	c.WriteArray(len(fields))
	c.writeNames(fields)
	return nil
}

func handleHVals(c *Call) error {
	fields, err := c.listItems(c.Key(1), coordinator.Range{Kind: kv.ItemHash}, false)
	if err != nil {
		return err
	}
	c.WriteArray(len(fields))
	for _, f := range fields {
		c.WriteBulk(f.Data)
	}
	return nil
}

func handleHScan(c *Call) error {
	return c.scanItems(kv.ItemHash, 2, func(f coordinator.Shown) {
		c.WriteText(f.Name)
		c.WriteBulk(f.Data)
	})
}

func handleHRandField(c *Call) error {
	withValues := c.IsOption(3, "WITHVALUES")
	if len(c.Args) > 4 || len(c.Args) == 4 && !withValues {
		return ErrSyntax
	}
	n, single, err := c.ParseCount()
	if err != nil {
		return err
	}
	fields, err := c.sampleItems(kv.ItemHash, n, !withValues)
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
			c.WriteBulk(fields[i].Data)
		})
	default:
		c.WriteArray(len(fields))
		c.writeSampleNames(fields)
	}
	return nil
}

// setFields sets those that the words name, and returns how many are new.
func (c *Call) setFields() (int64, error) {
	if len(c.Args)%2 != 0 {
		return 0, WrongArity(Lower(c.Args[0]))
	}
	set := newOpSet(len(c.Args)/2 - 1)
	for i := 2; i < len(c.Args); i += 2 {
		set.putOp(c.fieldOpAt(i, coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(i + 1)}))
	}
	done, err := c.Apply(c.Key(1), set.ops...)
	return int64(len(done) - countExisting(done)), err
}

func handleHSet(c *Call) error {
	if done, err := c.ForwardIfLarge(2); done {
		return err
	}
	created, err := c.setFields()
	c.WriteInt(created)
	return err
}

func handleHMSet(c *Call) error {
	if done, err := c.ForwardIfLarge(2); done {
		return err
	}
	_, err := c.setFields()
	c.WriteOK()
	return err
}

func handleHSetNX(c *Call) error {
	op := c.fieldOpAt(2, coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(3), Exclusive: true})
	_, err := c.Apply(c.Key(1), op)
	written := err == nil
	if HasCode(err, kv.CodePrecondition) {
		err = nil
	}
	c.WriteBool(written)
	return err
}

const (
	errFieldNotInteger = Error("ERR hash value is not an integer")
	errFieldNotFloat   = Error("ERR hash value is not a float")
)

func handleHIncrBy(c *Call) error {
	by, err := c.Int(3)
	if err != nil {
		return err
	}
	return c.incrementAndReply(c.fieldOpAt(2, coordinator.Op{Amount: kv.Number{Whole: by}, Whole: true}), errFieldNotInteger)
}

func handleHIncrByFloat(c *Call) error {
	by, err := c.FiniteFloat(3)
	if err != nil {
		return err
	}
	return c.incrementAndReply(c.fieldOpAt(2, coordinator.Op{Amount: kv.NumberOf(by)}), errFieldNotFloat)
}
