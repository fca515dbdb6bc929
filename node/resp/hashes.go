package resp

import (
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

var hashCommands = []command{
	{
		name: "hdel", syntax: "key field [field ...]", arity: -3, flags: writes | fast, keys: oneKey,
		run:     func(c *Call) error { return c.dropNamed(kv.ItemHash) },
		summary: "Removes fields, and returns how many there were.",
	},
	{
		name: "hexists", syntax: "key field", arity: 3, flags: reads | fast, keys: oneKey, run: hexists,
		summary: "Returns whether there is a field.",
	},
	{
		name: "hget", syntax: "key field", arity: 3, flags: reads | fast, keys: oneKey, run: hget,
		summary: "Returns the value of a field.",
	},
	{
		name: "hgetall", syntax: "key", arity: 2, flags: reads, keys: oneKey, run: hgetall,
		summary: "Returns all fields with their values.",
		differs: inSteps,
	},
	{
		name: "hincrby", syntax: "key field increment", arity: 4, flags: writes | fast, keys: oneKey, run: hincrby,
		summary: "Adds to the whole number of a field.",
		differs: wholeNumbers,
	},
	{
		name: "hincrbyfloat", syntax: "key field increment", arity: 4, flags: writes | fast, keys: oneKey, run: hincrbyfloat,
		summary: "Adds to the number of a field.",
		differs: fractions,
	},
	{
		name: "hkeys", syntax: "key", arity: 2, flags: reads, keys: oneKey, run: hkeys,
		summary: "Returns the names of all fields.", differs: inSteps,
	},
	{
		name: "hlen", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey,
		run:     func(c *Call) error { return c.size(kv.ItemHash) },
		summary: "Returns how many fields there are.",
	},
	{
		name: "hmget", syntax: "key field [field ...]", arity: -3, flags: reads | fast, keys: oneKey, run: hmget,
		summary: "Returns the values of fields.",
	},
	{
		name: "hmset", syntax: "key field value [field value ...]", arity: -4, flags: writes | fast, keys: oneKey, run: hmset,
		summary: "Sets fields.",
	},
	{
		name: "hrandfield", syntax: "key [count [WITHVALUES]]", arity: -2, flags: reads, keys: oneKey, run: hrandfield,
		summary: "Returns fields chosen at random.",
		differs: readsNames,
	},
	{
		name: "hscan", syntax: "key cursor [MATCH pattern] [COUNT count]", arity: -3, flags: reads, keys: oneKey, run: hscan,
		summary: "Returns some fields, and a cursor for the next.",
	},
	{
		name: "hset", syntax: "key field value [field value ...]", arity: -4, flags: writes | fast, keys: oneKey, run: hset,
		summary: "Sets fields, and returns how many are new.",
	},
	{
		name: "hsetnx", syntax: "key field value", arity: 4, flags: writes | fast | decides, keys: oneKey, run: hsetnx,
		summary: "Sets a field that does not exist.",
	},
	{
		name: "hstrlen", syntax: "key field", arity: 3, flags: reads | fast, keys: oneKey, run: hstrlen,
		summary: "Returns the length of the value of a field.",
	},
	{
		name: "hvals", syntax: "key", arity: 2, flags: reads, keys: oneKey, run: hvals,
		summary: "Returns the values of all fields.", differs: inSteps,
	},
}

// onField returns op as an operation on the field that the i-th word names.
func (c *Call) onField(i int, op coordinator.Op) coordinator.Op {
	return onItem(op, kv.ItemHash, c.word(i))
}

// fieldShown returns the field that the third word names.
func (c *Call) fieldShown() (coordinator.Shown, error) {
	found, err := c.lookUp(c.key(1), kv.ItemHash, c.args[2])
	if err != nil {
		return coordinator.Shown{}, err
	}
	return found[0], nil
}

func hexists(c *Call) error {
	field, err := c.fieldShown()
	c.yes(field.There)
	return err
}

func hget(c *Call) error {
	field, err := c.fieldShown()
	c.shown(field)
	return err
}

func hstrlen(c *Call) error {
	field, err := c.fieldShown()
	c.int(int64(len(field.Data)))
	return err
}

func hmget(c *Call) error {
	fields, err := c.lookUp(c.key(1), kv.ItemHash, c.args[2:]...)
	if err != nil {
		return err
	}
	c.array(len(fields))
	for _, f := range fields {
		c.shown(f)
	}
	return nil
}

func hgetall(c *Call) error {
	fields, err := c.list(c.key(1), coordinator.Range{Kind: kv.ItemHash}, false)
	if err != nil {
		return err
	}
	c.pairs(len(fields))
	for _, f := range fields {
		c.text(f.Name)
		c.bulk(f.Data)
	}
	return nil
}

func hkeys(c *Call) error {
	fields, err := c.list(c.key(1), coordinator.Range{Kind: kv.ItemHash}, true)
	if err != nil {
		return err
	}
	c.array(len(fields))
	c.names(fields)
	return nil
}

func hvals(c *Call) error {
	fields, err := c.list(c.key(1), coordinator.Range{Kind: kv.ItemHash}, false)
	if err != nil {
		return err
	}
	c.array(len(fields))
	for _, f := range fields {
		c.bulk(f.Data)
	}
	return nil
}

func hscan(c *Call) error {
	return c.scanItems(kv.ItemHash, 2, func(f coordinator.Shown) {
		c.text(f.Name)
		c.bulk(f.Data)
	})
}

func hrandfield(c *Call) error {
	withValues := c.is(3, "WITHVALUES")
	if len(c.args) > 4 || len(c.args) == 4 && !withValues {
		return errSyntax
	}
	n, single, err := c.many()
	if err != nil {
		return err
	}
	fields, err := c.drawn(kv.ItemHash, n, !withValues)
	switch {
	case err != nil:
		return err
	case single && len(fields) == 0:
		c.null()
	case single:
		c.text(fields[0].Name)
	case withValues:
		c.couples(len(fields), func(i int) {
			c.text(fields[i].Name)
			c.bulk(fields[i].Data)
		})
	default:
		c.array(len(fields))
		c.drawnNames(fields)
	}
	return nil
}

// setFields sets those that the words name, and returns how many are new.
func (c *Call) setFields() (int64, error) {
	if len(c.args)%2 != 0 {
		return 0, wrongArity(lower(c.args[0]))
	}
	set := newLastOfEach(len(c.args)/2 - 1)
	for i := 2; i < len(c.args); i += 2 {
		set.add(c.onField(i, coordinator.Op{Verb: coordinator.VerbSet, Value: c.value(i + 1)}))
	}
	done, err := c.edit(c.key(1), set.ops...)
	return int64(len(done) - count(done)), err
}

func hset(c *Call) error {
	if done, err := c.runBulkAtHome(2); done {
		return err
	}
	created, err := c.setFields()
	c.int(created)
	return err
}

func hmset(c *Call) error {
	if done, err := c.runBulkAtHome(2); done {
		return err
	}
	_, err := c.setFields()
	c.ok()
	return err
}

func hsetnx(c *Call) error {
	op := c.onField(2, coordinator.Op{Verb: coordinator.VerbSet, Value: c.value(3), Exclusive: true})
	_, err := c.edit(c.key(1), op)
	written := err == nil
	if hasCode(err, kv.CodePrecondition) {
		err = nil
	}
	c.yes(written)
	return err
}

const (
	errFieldNotInteger = failure("ERR hash value is not an integer")
	errFieldNotFloat   = failure("ERR hash value is not a float")
)

func hincrby(c *Call) error {
	by, err := c.integer(3)
	if err != nil {
		return err
	}
	return c.addTo(c.onField(2, coordinator.Op{Amount: kv.Number{Whole: by}, Whole: true}), errFieldNotInteger)
}

func hincrbyfloat(c *Call) error {
	by, err := c.fraction(3)
	if err != nil {
		return err
	}
	return c.addTo(c.onField(2, coordinator.Op{Amount: kv.NumberOf(by)}), errFieldNotFloat)
}
