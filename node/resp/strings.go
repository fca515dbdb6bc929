package resp

import (
	"errors"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/coordinator"
)

const (
	setSyntax = "key value [NX | XX] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]"
	getexKey  = "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]"
)

var stringCommands = []command{
	{
		name: "append", syntax: "key value", arity: 3, flags: writes | fast | decides, keys: oneKey, run: appendTo,
		summary: "Appends to the value of a key, and returns its length.",
	},
	{
		name: "decr", syntax: "key", arity: 2, flags: writes | fast, keys: oneKey, run: addWhole(-1, false),
		summary: "Subtracts 1 from the number of a key.",
	},
	{
		name: "decrby", syntax: "key decrement", arity: 3, flags: writes | fast, keys: oneKey, run: addWhole(-1, true),
		summary: "Subtracts from the number of a key.",
	},
	{
		name: "get", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey, run: get,
		summary: "Returns the value of a key.",
	},
	{
		name: "getdel", syntax: "key", arity: 2, flags: writes | fast | decides, keys: oneKey, run: getAndDelete,
		summary: "Returns the value of a key, and deletes it.",
	},
	{
		name: "getex", syntax: getexKey, arity: -2, flags: writes | fast, keys: oneKey, run: getAndExpire,
		summary: "Returns the value of a key, and says when it ends.",
	},
	{
		name: "getrange", syntax: "key start end", arity: 4, flags: reads, keys: oneKey, run: getRange,
		summary: "Returns a part of the value of a key.",
	},
	{
		name: "getset", syntax: "key value", arity: 3, flags: writes | fast | decides, keys: oneKey, run: getAndSet,
		summary: "Sets the value of a key, and returns the one before.",
	},
	{
		name: "incr", syntax: "key", arity: 2, flags: writes | fast, keys: oneKey, run: addWhole(1, false),
		summary: "Adds 1 to the number of a key.",
		differs: wholeNumbers,
	},
	{
		name: "incrby", syntax: "key increment", arity: 3, flags: writes | fast, keys: oneKey, run: addWhole(1, true),
		summary: "Adds to the number of a key.",
	},
	{
		name: "incrbyfloat", syntax: "key increment", arity: 3, flags: writes | fast, keys: oneKey, run: addFraction,
		summary: "Adds to the number of a key, which may have a fraction.",
		differs: fractions,
	},
	{
		name: "mget", syntax: "key [key ...]", arity: -2, flags: reads | fast, keys: allKeys, run: getMany,
		summary: "Returns the values of keys.",
	},
	{
		name: "mset", syntax: "key value [key value ...]", arity: -3, flags: writes, keys: keys{first: 1, last: -1, step: 2}, run: setMany,
		summary: "Sets the values of keys.", differs: "Keys of several groups are set separately.",
	},
	{
		name: "psetex", syntax: "key milliseconds value", arity: 4, flags: writes, keys: oneKey, run: setFor("PX"),
		summary: "Sets the value of a key for some time.",
	},
	{
		name: "set", syntax: setSyntax, arity: -3, flags: writes, keys: oneKey, run: set,
		summary: "Sets the value of a key, whatever it held.",
	},
	{
		name: "setex", syntax: "key seconds value", arity: 4, flags: writes, keys: oneKey, run: setFor("EX"),
		summary: "Sets the value of a key for some time.",
	},
	{
		name: "setnx", syntax: "key value", arity: 3, flags: writes | fast | decides, keys: oneKey, run: setIfNew,
		summary: "Sets the value of a key that does not exist.",
	},
	{
		name: "setrange", syntax: "key offset value", arity: 4, flags: writes, keys: oneKey, run: setRange,
		summary: "Overwrites a part of the value of a key, and returns its length.",
	},
	{
		name: "strlen", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey, run: length,
		summary: "Returns the length of the value of a key.",
	},
	{
		name: "substr", syntax: "key start end", arity: 4, flags: reads, keys: oneKey, run: getRange,
		summary: "Returns a part of the value of a key.",
	},
}

func get(c *Call) error {
	got, err := c.look(coordinator.Look{Key: c.key(1)}, 0)
	if err != nil {
		return err
	}
	c.shown(got.Own)
	return nil
}

// shown answers a value, or that there is none.
func (c *Call) shown(s coordinator.Shown) {
	if !s.There {
		c.null()
		return
	}
	c.bulk(s.Data)
}

// setting is what SET is asked.
type setting struct {
	absent, present bool // write only if the key is, or has anything
	get             bool // answer what was there
	keep            bool // the key ends as it did
	ends            int64
}

func set(c *Call) error {
	s, err := parseSetting(c)
	if err != nil {
		return err
	}
	if (s.absent || s.present || s.get || s.keep) && !c.InProcedure {
		return c.atOwner(c.key(1))
	}
	old, err := c.before(&s)
	if err != nil {
		return err
	}
	written := !s.present || old.Own.There || len(old.Kinds) > 0
	if written {
		op := coordinator.Op{Verb: coordinator.VerbSet, Value: c.value(2), Ends: s.ends, Exclusive: s.absent}
		if written, err = c.replace(c.key(1), op); err != nil {
			return err
		}
	}
	switch {
	case s.get:
		c.shown(old.Own)
	case written:
		c.ok()
	default:
		c.null()
	}
	return nil
}

// before reads what the key holds, if SET must know it.
func (c *Call) before(s *setting) (old coordinator.Looked, err error) {
	if !s.present && !s.get && !s.keep {
		return old, nil
	}
	old, err = c.look(coordinator.Look{Key: c.key(1)}, 0)
	if s.keep {
		s.ends = old.Ends
	}
	if !s.get && errors.Is(err, errWrongType) {
		err = nil
	}
	return old, err
}

func parseSetting(c *Call) (s setting, err error) {
	for i := 3; i < len(c.args); i++ {
		unit, timed := c.unit(i)
		switch {
		case c.is(i, "NX") && !s.present:
			s.absent = true
		case c.is(i, "XX") && !s.absent:
			s.present = true
		case c.is(i, "GET"):
			s.get = true
		case c.is(i, "KEEPTTL") && s.ends == 0:
			s.keep = true
		case timed && s.ends == 0 && !s.keep && i+1 < len(c.args):
			i++
			if s.ends, err = c.ends(i, unit); err != nil {
				return s, err
			}
		default:
			return s, errSyntax
		}
	}
	return s, nil
}

// setFor answers SETEX and PSETEX.
func setFor(unit string) func(*Call) error {
	return func(c *Call) error {
		ends, err := c.ends(2, units[unit])
		if err != nil {
			return err
		}
		_, err = c.replace(c.key(1), coordinator.Op{Verb: coordinator.VerbSet, Value: c.value(3), Ends: ends})
		c.ok()
		return err
	}
}

func setIfNew(c *Call) error {
	written, err := c.replace(c.key(1), coordinator.Op{Verb: coordinator.VerbSet, Value: c.value(2), Exclusive: true})
	c.yes(written)
	return err
}

func getAndSet(c *Call) error {
	return c.exchange(coordinator.Op{Verb: coordinator.VerbSet, Value: c.value(2)})
}

func getAndDelete(c *Call) error { return c.exchange(coordinator.Op{Verb: coordinator.VerbRemove}) }

// exchange answers the value of a key, and does what op says in its place.
func (c *Call) exchange(op coordinator.Op) error {
	old, err := c.look(coordinator.Look{Key: c.key(1)}, 0)
	if err == nil && (old.Own.There || op.Verb == coordinator.VerbSet) {
		_, err = c.change(c.key(1), coordinator.PremiseKind, op)
	}
	c.shown(old.Own)
	return err
}

func getAndExpire(c *Call) error {
	var ends int64
	if len(c.args) > 2 && !c.is(2, "PERSIST") {
		unit, timed := c.unit(2)
		if !timed || len(c.args) != 4 {
			return errSyntax
		}
		var err error
		if ends, err = c.ends(3, unit); err != nil {
			return err
		}
	} else if len(c.args) > 3 {
		return errSyntax
	}
	if len(c.args) > 2 && !c.InProcedure {
		return c.atOwner(c.key(1))
	}
	got, err := c.look(coordinator.Look{Key: c.key(1)}, 0)
	if err != nil {
		return err
	}
	if got.Own.There && len(c.args) > 2 {
		if _, err := c.end(c.key(1), ends); err != nil {
			return err
		}
	}
	c.shown(got.Own)
	return nil
}

// largeValue is the size from which MGET reserves memory for all values before it reads one. That takes a second request
// for the key, which is cheap compared with such a value.
const largeValue = 256 << 10

// largeValueError stops the first read of a large value, and has its size.
type largeValueError int

func (e largeValueError) Error() string { return "the value has " + strconv.Itoa(int(e)) + " bytes" }

// getMany is MGET. It reads large values last, so that a reply that does not fit is refused before they are read.
func getMany(c *Call) error {
	values := make([]optionalValue, len(c.args)-1)
	read := func(one *Call, i int, held *room) error {
		got, err := one.lookWithin(coordinator.Look{Key: c.key(i + 1)}, 0, held)
		values[i] = optionalValue{data: got.Own.Data, there: got.Own.There}
		if err == nil || errors.Is(err, errWrongType) {
			return nil
		}
		if size, large := errors.AsType[largeValueError](err); large {
			values[i].reserved = int(size)
			return c.Reserve(int(size))
		}
		return err
	}
	// At the home of a group, values are loaded whole in any case.
	err := c.each(len(values), func(one *Call, i int) error {
		return read(one, i, &room{Session: c.Session, smallOnly: !c.InProcedure})
	})
	var large []int
	for i, v := range values {
		if v.reserved > 0 {
			large = append(large, i)
		}
	}
	if err == nil && len(large) > 0 {
		err = c.each(len(large), func(one *Call, i int) error {
			return read(one, large[i], &room{Session: c.Session, held: values[large[i]].reserved})
		})
	}
	if err != nil {
		return err
	}
	c.optionalValues(values)
	return nil
}

// optionalValue is the result of MGET for one key.
type optionalValue struct {
	data     []byte
	there    bool
	reserved int // bytes, for a large value that is not read yet
}

// optionalValues replies with an array of values. It grows the buffer once, because the reply may be large.
func (r *reply) optionalValues(values []optionalValue) {
	const framing = len("$16777216\r\n\r\n")
	size := framing
	for _, v := range values {
		size += framing + len(v.data)
	}
	r.b = slices.Grow(r.b, size)
	r.array(len(values))
	for _, v := range values {
		if v.there {
			r.bulk(v.data)
		} else {
			r.null()
		}
	}
}

func setMany(c *Call) error {
	if len(c.args)%2 == 0 {
		return wrongArity("mset")
	}
	last := map[string]int{} // of several values for a key the last one counts
	for i := 1; i < len(c.args); i += 2 {
		last[c.word(i)] = i
	}
	places := make([]int, 0, len(last))
	for _, i := range last {
		places = append(places, i)
	}
	slices.Sort(places)
	err := c.each(len(places), func(one *Call, i int) error {
		_, err := one.replace(c.key(places[i]), coordinator.Op{Verb: coordinator.VerbSet, Value: c.value(places[i] + 1)})
		return err
	})
	c.ok()
	return err
}

func appendTo(c *Call) error {
	more := c.args[2]
	value, err := c.update(c.key(1), func(old []byte) ([]byte, error) {
		return append(append([]byte{}, old...), more...), c.fits(int64(len(old)), len(more))
	})
	c.int(int64(len(value)))
	return err
}

func setRange(c *Call) error {
	offset, err := c.integer(2)
	if err != nil {
		return err
	}
	if offset < 0 {
		return failf("offset is out of range")
	}
	part := c.args[3]
	if err := c.fits(offset, len(part)); err != nil {
		return err
	}
	if !c.InProcedure {
		return c.atOwner(c.key(1))
	}
	value, err := c.update(c.key(1), func(old []byte) ([]byte, error) {
		if len(part) == 0 {
			return old, nil
		}
		next := make([]byte, max(int(offset)+len(part), len(old)))
		copy(next, old)
		copy(next[offset:], part)
		return next, nil
	})
	c.int(int64(len(value)))
	return err
}

// fits refuses a value that would be too long, unless nothing is added to it.
func (c *Call) fits(before int64, added int) error {
	if added == 0 || before <= int64(c.Env.MaxValue-added) {
		return nil
	}
	return failf("string exceeds maximum allowed size: max-value is %d bytes", c.Env.MaxValue)
}

func getRange(c *Call) error {
	from, err := c.integer(2)
	if err != nil {
		return err
	}
	to, err := c.integer(3)
	if err != nil {
		return err
	}
	got, err := c.look(coordinator.Look{Key: c.key(1)}, 0)
	if err != nil {
		return err
	}
	first, end := between(from, to, len(got.Own.Data))
	c.bulk(got.Own.Data[first:end])
	return nil
}

func length(c *Call) error {
	got, err := c.look(coordinator.Look{Key: c.key(1)}, 0)
	c.int(int64(len(got.Own.Data)))
	return err
}
