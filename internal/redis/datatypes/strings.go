package datatypes

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
)

const (
	setSyntax   = "key value [NX | XX] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]"
	getexSyntax = "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]"
)

// StringCommands are the commands on string values.
var StringCommands = []command.Spec{
	{
		Name: "append", Syntax: "key value", Arity: 3, Flags: command.Writes | command.Fast | command.RunsAtHome, Keys: command.OneKey,
		Run: handleAppend, Summary: "Appends to the value of a key, and returns its length.",
	},
	{
		Name: "decr", Syntax: "key", Arity: 2, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: incrHandler(-1, false),
		Summary: "Decrements the integer value of a key by 1.",
	},
	{
		Name: "decrby", Syntax: "key decrement", Arity: 3, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: incrHandler(-1, true),
		Summary: "Decrements the integer value of a key.",
	},
	{
		Name: "get", Syntax: "key", Arity: 2, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleGet,
		Summary: "Returns the value of a key.",
	},
	{
		Name: "getdel", Syntax: "key", Arity: 2, Flags: command.Writes | command.Fast | command.RunsAtHome, Keys: command.OneKey,
		Run: handleGetDel, Summary: "Returns the value of a key, and deletes it.",
	},
	{
		Name: "getex", Syntax: getexSyntax, Arity: -2, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: handleGetEx,
		Summary: "Returns the value of a key and changes its expiry.",
	},
	{
		Name: "getrange", Syntax: "key start end", Arity: 4, Flags: command.Reads, Keys: command.OneKey, Run: handleGetRange,
		Summary: "Returns a part of the value of a key.",
	},
	{
		Name: "getset", Syntax: "key value", Arity: 3, Flags: command.Writes | command.Fast | command.RunsAtHome, Keys: command.OneKey,
		Run: handleGetSet, Summary: "Sets the value of a key and returns the old value.",
	},
	{
		Name: "incr", Syntax: "key", Arity: 2, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: incrHandler(1, false),
		Summary: "Increments the integer value of a key by 1.",
		Differs: noteIntegerRange,
	},
	{
		Name: "incrby", Syntax: "key increment", Arity: 3, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: incrHandler(1, true),
		Summary: "Increments the integer value of a key.",
	},
	{
		Name: "incrbyfloat", Syntax: "key increment", Arity: 3, Flags: command.Writes | command.Fast, Keys: command.OneKey,
		Run: handleIncrByFloat, Summary: "Increments the floating-point value of a key.", Differs: noteFloats,
	},
	{
		Name: "mget", Syntax: "key [key ...]", Arity: -2, Flags: command.Reads | command.Fast, Keys: command.AllKeys, Run: handleMGet,
		Summary: "Returns the values of keys.",
	},
	{
		Name: "mset", Syntax: "key value [key value ...]", Arity: -3, Flags: command.Writes, Keys: command.KeySpec{First: 1, Last: -1, Step: 2},
		Run: handleMSet, Summary: "Sets the values of keys.", Differs: "The keys must belong to one group.",
	},
	{
		Name: "psetex", Syntax: "key milliseconds value", Arity: 4, Flags: command.Writes, Keys: command.OneKey, Run: setexHandler("PX"),
		Summary: "Sets the value of a key with a time to live in milliseconds.",
	},
	{
		Name: "set", Syntax: setSyntax, Arity: -3, Flags: command.Writes, Keys: command.OneKey, Run: handleSet,
		Summary: "Sets the value of a key, replacing data of any type.",
	},
	{
		Name: "setex", Syntax: "key seconds value", Arity: 4, Flags: command.Writes, Keys: command.OneKey, Run: setexHandler("EX"),
		Summary: "Sets the value of a key with a time to live in seconds.",
	},
	{
		Name: "setnx", Syntax: "key value", Arity: 3, Flags: command.Writes | command.Fast | command.RunsAtHome, Keys: command.OneKey,
		Run: handleSetNX, Summary: "Sets the value of a key only if it does not exist.",
	},
	{
		Name: "setrange", Syntax: "key offset value", Arity: 4, Flags: command.Writes, Keys: command.OneKey, Run: handleSetRange,
		Summary: "Overwrites a part of the value of a key, and returns its length.",
	},
	{
		Name: "strlen", Syntax: "key", Arity: 2, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleStrLen,
		Summary: "Returns the length of the value of a key.",
	},
	{
		Name: "substr", Syntax: "key start end", Arity: 4, Flags: command.Reads, Keys: command.OneKey, Run: handleGetRange,
		Summary: "Returns a part of the value of a key.",
	},
}

func handleGet(c *command.Call) error {
	got, err := c.Read(coordinator.Query{Key: c.Key(1)}, 0)
	if err != nil {
		return err
	}
	writeOrNull(c, got.Own.Data, got.Own.Exists)
	return nil
}

// writeOrNull writes the value of a key or an item, or a null if it does not exist.
func writeOrNull(c *command.Call, data []byte, exists bool) {
	if !exists {
		c.WriteNull()
		return
	}
	c.WriteBulk(data)
}

// setOptions holds the options of SET.
type setOptions struct {
	absent, present bool // the options NX and XX
	get             bool // reply with the old value
	keepTTL         bool // keep the key's expiry
	expiry          int64
}

func (s *setOptions) readsOldValue() bool { return s.present || s.get || s.keepTTL }

func handleSet(c *command.Call) error {
	s, err := parseSetOptions(c)
	if err != nil {
		return err
	}
	if (s.absent || s.readsOldValue()) && !c.InProcedure {
		return command.ErrNeedsHome
	}
	old, err := readOldValue(c, &s)
	if err != nil {
		return err
	}
	written := !s.present || old.Own.Exists || len(old.Kinds) > 0
	if written {
		op := coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(2), Ends: s.expiry, Exclusive: s.absent}
		written, err = c.ReplaceValue(c.Key(1), op)
	}
	if written && s.keepTTL {
		err = c.KeepExemption(c.Key(1), &old)
	}
	switch {
	case s.get:
		writeOrNull(c, old.Own.Data, old.Own.Exists)
	case written:
		c.WriteOK()
	default:
		c.WriteNull()
	}
	return err
}

// readOldValue reads the key if an option of SET depends on its current state. For KEEPTTL it copies the
// key's expiry into s.
func readOldValue(c *command.Call, s *setOptions) (old coordinator.QueryResult, err error) {
	if !s.readsOldValue() {
		return old, nil
	}
	old, err = c.Read(coordinator.Query{Key: c.Key(1)}, 0)
	if s.keepTTL {
		s.expiry = old.Expiry
	}
	if !s.get && errors.Is(err, proto.ErrWrongType) {
		err = nil
	}
	return old, err
}

func parseSetOptions(c *command.Call) (s setOptions, err error) {
	for i := 3; i < len(c.Args); i++ {
		unit, timed := parseTimeUnit(c, i)
		switch {
		case c.IsOption(i, "NX") && !s.present:
			s.absent = true
		case c.IsOption(i, "XX") && !s.absent:
			s.present = true
		case c.IsOption(i, "GET"):
			s.get = true
		case c.IsOption(i, "KEEPTTL") && s.expiry == 0:
			s.keepTTL = true
		case timed && s.expiry == 0 && !s.keepTTL && i+1 < len(c.Args):
			i++
			if s.expiry, err = parseExpiry(c, i, unit); err != nil {
				return s, err
			}
		default:
			return s, proto.ErrSyntax
		}
	}
	return s, nil
}

// setexHandler returns the handler of SETEX or PSETEX.
func setexHandler(unit string) func(*command.Call) error {
	return func(c *command.Call) error {
		expiry, err := parseExpiry(c, 2, timeUnits[unit])
		if err != nil {
			return err
		}
		_, err = c.ReplaceValue(c.Key(1), coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(3), Ends: expiry})
		c.WriteOK()
		return err
	}
}

func handleSetNX(c *command.Call) error {
	written, err := c.ReplaceValue(c.Key(1), coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(2), Exclusive: true})
	c.WriteBool(written)
	return err
}

func handleGetSet(c *command.Call) error {
	return swapValue(c, coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(2)})
}

func handleGetDel(c *command.Call) error {
	return swapValue(c, coordinator.Op{Verb: coordinator.VerbRemove})
}

// swapValue replies with the value of the command's key, and then sets or removes the value as op says.
func swapValue(c *command.Call, op coordinator.Op) error {
	old, err := c.Read(coordinator.Query{Key: c.Key(1)}, 0)
	if err == nil && (old.Own.Exists || op.Verb == coordinator.VerbSet) {
		_, err = c.Mutate(c.Key(1), coordinator.PreconditionKind, op)
	}
	writeOrNull(c, old.Own.Data, old.Own.Exists)
	return err
}

func handleGetEx(c *command.Call) error {
	var expiry int64
	if len(c.Args) > 2 && !c.IsOption(2, "PERSIST") {
		unit, timed := parseTimeUnit(c, 2)
		if !timed || len(c.Args) != 4 {
			return proto.ErrSyntax
		}
		var err error
		if expiry, err = parseExpiry(c, 3, unit); err != nil {
			return err
		}
	} else if len(c.Args) > 3 {
		return proto.ErrSyntax
	}
	if len(c.Args) > 2 && !c.InProcedure {
		return command.ErrNeedsHome
	}
	got, err := c.Read(coordinator.Query{Key: c.Key(1)}, 0)
	if err != nil {
		return err
	}
	if got.Own.Exists && len(c.Args) > 2 {
		if _, err := setExpiry(c, c.Key(1), expiry); err != nil {
			return err
		}
	}
	writeOrNull(c, got.Own.Data, got.Own.Exists)
	return nil
}

// handleMGet implements MGET. It reads large values last, so that a reply that does not fit into memory is
// refused before they are fetched.
func handleMGet(c *command.Call) error {
	values := make([]optionalValue, len(c.Args)-1)
	read := func(one *command.Call, i int, held *command.Reservation) error {
		got, err := one.ReadReserving(coordinator.Query{Key: c.Key(i + 1)}, 0, held)
		values[i] = optionalValue{data: got.Own.Data, exists: got.Own.Exists}
		if err == nil || errors.Is(err, proto.ErrWrongType) {
			return nil
		}
		if size, large := errors.AsType[command.LargeValueError](err); large {
			values[i].reserved = int(size)
			return c.Reserve(int(size))
		}
		return err
	}
	// The first pass reads only small values, and reserves memory for the large ones, which a second pass
	// fetches. In a procedure (a command that runs atomically at one replica), the first pass reads
	// everything, because whole values are loaded anyway.
	err := c.Parallel(len(values), func(one *command.Call, i int) error {
		return read(one, i, &command.Reservation{Session: c.Session, SmallOnly: !c.InProcedure})
	})
	var large []int
	for i, v := range values {
		if v.reserved > 0 {
			large = append(large, i)
		}
	}
	if err == nil && len(large) > 0 {
		err = c.Parallel(len(large), func(one *command.Call, i int) error {
			return read(one, large[i], &command.Reservation{Session: c.Session, Bytes: values[large[i]].reserved})
		})
	}
	if err != nil {
		return err
	}
	writeOptionalValues(c.Reply, values)
	return nil
}

// optionalValue is the result of MGET for one key.
type optionalValue struct {
	data     []byte
	exists   bool
	reserved int // bytes reserved for a large value that has not been fetched yet
}

// writeOptionalValues writes an array of values and nulls. It grows the buffer only once, because the reply
// may be large.
func writeOptionalValues(r *proto.Reply, values []optionalValue) {
	const framing = len("$16777216\r\n\r\n")
	size := framing
	for _, v := range values {
		size += framing + len(v.data)
	}
	r.Buf = slices.Grow(r.Buf, size)
	r.WriteArray(len(values))
	for _, v := range values {
		if v.exists {
			r.WriteBulk(v.data)
		} else {
			r.WriteNull()
		}
	}
}

func handleMSet(c *command.Call) error {
	if len(c.Args)%2 == 0 {
		return proto.WrongArity("mset")
	}
	last := map[string]int{} // if a key is repeated, its last value wins
	for i := 1; i < len(c.Args); i += 2 {
		last[c.Text(i)] = i
	}
	positions := make([]int, 0, len(last))
	for _, i := range last {
		positions = append(positions, i)
	}
	slices.Sort(positions)
	err := c.Parallel(len(positions), func(one *command.Call, i int) error {
		_, err := one.ReplaceValue(c.Key(positions[i]), coordinator.Op{Verb: coordinator.VerbSet, Value: c.CopyArg(positions[i] + 1)})
		return err
	})
	c.WriteOK()
	return err
}

func handleAppend(c *command.Call) error {
	more := c.Args[2]
	value, err := c.UpdateValue(c.Key(1), func(old []byte) ([]byte, error) {
		return append(append([]byte{}, old...), more...), c.CheckValueSize(int64(len(old)), len(more))
	})
	c.WriteInt(int64(len(value)))
	return err
}

func handleSetRange(c *command.Call) error {
	offset, err := c.Int(2)
	if err != nil {
		return err
	}
	if offset < 0 {
		return proto.Errorf("offset is out of range")
	}
	part := c.Args[3]
	if err := c.CheckValueSize(offset, len(part)); err != nil {
		return err
	}
	if !c.InProcedure {
		return command.ErrNeedsHome
	}
	value, err := c.UpdateValue(c.Key(1), func(old []byte) ([]byte, error) {
		if len(part) == 0 {
			return old, nil
		}
		next := make([]byte, max(int(offset)+len(part), len(old)))
		copy(next, old)
		copy(next[offset:], part)
		return next, nil
	})
	c.WriteInt(int64(len(value)))
	return err
}

func handleGetRange(c *command.Call) error {
	from, err := c.Int(2)
	if err != nil {
		return err
	}
	to, err := c.Int(3)
	if err != nil {
		return err
	}
	got, err := c.Read(coordinator.Query{Key: c.Key(1)}, 0)
	if err != nil {
		return err
	}
	first, end := proto.ResolveRange(from, to, len(got.Own.Data))
	c.WriteBulk(got.Own.Data[first:end])
	return nil
}

func handleStrLen(c *command.Call) error {
	got, err := c.Read(coordinator.Query{Key: c.Key(1), NoValues: true}, 0)
	c.WriteInt(int64(len(got.Own.Data)) + int64(got.OmittedBytes))
	return err
}
