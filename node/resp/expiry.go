package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file has the ends of keys.

// Ends are in Unix milliseconds of hybrid time, as records hold them: see [kv.Clock].

// unit is how a command counts time.
type unit struct {
	millis int64
	at     bool // since 1970, not from now on
}

var units = map[string]unit{"EX": {1000, false}, "PX": {1, false}, "EXAT": {1000, true}, "PXAT": {1, true}}

// unit reads an option that says when a key ends.
func (c *Call) unit(i int) (unit, bool) {
	for name, u := range units {
		if c.is(i, name) {
			return u, true
		}
	}
	return unit{}, false
}

// ends reads when a key that is written is to end.
func (c *Call) ends(i int, u unit) (int64, error) {
	n, err := c.integer(i)
	if err != nil {
		return 0, err
	}
	if ms, ok := c.from(u, n); ok && n > 0 {
		return ms, nil
	}
	return 0, c.wrongTime()
}

func (c *Call) wrongTime() error {
	return failf("invalid expire time in '%s' command", lower(c.args[0]))
}

// latestEnd is in the year 6429, in Unix milliseconds: hybrid clocks go twice as far. Later ends
// are stored as this one.
const latestEnd = 1 << 47

// from returns the end that a number means, unless it is out of bounds.
func (c *Call) from(u unit, n int64) (int64, bool) {
	if n > math.MaxInt64/u.millis || n < math.MinInt64/u.millis {
		return 0, false
	}
	if n *= u.millis; u.at {
		n = c.Env.Clock.EndAt(min(max(n, 1), latestEnd))
	} else if n > math.MaxInt64-c.now() {
		return 0, false
	} else {
		n += c.now()
	}
	return min(max(n, 1), latestEnd), true // 0 would be no end
}

// now returns the time, which stands still within a command.
func (c *Call) now() int64 {
	if c.begun == 0 {
		c.begun = c.Env.Clock.EndAfter(0)
	}
	return c.begun
}

// expiring is one of the four commands that say when a key ends.
func expiring(name, argument, u, summary string) command {
	return command{
		name: name, syntax: "key " + argument + " [NX | XX | GT | LT]", arity: -3, flags: writes | fast, keys: oneKey,
		run: func(c *Call) error { return expire(c, units[u]) }, summary: summary,
	}
}

func expire(c *Call, u unit) error {
	n, err := c.integer(2)
	if err != nil {
		return err
	}
	ends, ok := c.from(u, n)
	if !ok {
		return c.wrongTime()
	}
	if len(c.args) > 3 && !c.InProcedure {
		return c.atOwner(c.key(1))
	}
	may, err := c.mayEnd(ends)
	if err == nil && may {
		may, err = c.end(c.key(1), ends)
	}
	c.yes(may)
	return err
}

// conditions are those of EXPIRE.
type conditions struct{ absent, present, later, earlier bool }

func (c *Call) conditions() (when conditions, err error) {
	flags := map[string]*bool{"nx": &when.absent, "xx": &when.present, "gt": &when.later, "lt": &when.earlier}
	for _, word := range c.args[3:] {
		f := flags[lower(word)]
		if f == nil {
			return when, failf("Unsupported option %.128s", word)
		}
		*f = true
	}
	switch {
	case when.absent && (when.present || when.later || when.earlier):
		err = failf("NX and XX, GT or LT options at the same time are not compatible")
	case when.later && when.earlier:
		err = failf("GT and LT options at the same time are not compatible")
	}
	return when, err
}

// allow reports whether a key that ends at old, 0: never, may be told to end at next.
func (when conditions) allow(old, next int64) bool {
	if old == 0 {
		return !when.present && !when.later
	}
	return !when.absent && (!when.later || next > old) && (!when.earlier || next < old)
}

// mayEnd asks whether the conditions of EXPIRE hold.
func (c *Call) mayEnd(ends int64) (bool, error) {
	when, err := c.conditions()
	if err != nil || when == (conditions{}) {
		return err == nil, err
	}
	got, there, err := c.standing(c.key(1))
	return there && when.allow(got.Ends, ends), err
}

// end lets a key end; 0: never. It reports whether there is anything
// that can.
func (c *Call) end(key kv.Key, ends int64) (bool, error) {
	if ends != 0 && ends <= c.now() {
		return c.remove(key)
	}
	_, err := c.change(key, coordinator.PremiseSome, coordinator.Op{Verb: coordinator.VerbExpire, Ends: ends})
	if hasCode(err, kv.CodeNotFound) {
		return false, nil
	}
	return err == nil, err
}

func persist(c *Call) error {
	got, there, err := c.standing(c.key(1))
	if there = there && got.Ends != 0; there && err == nil {
		there, err = c.end(c.key(1), 0)
	}
	c.yes(there)
	return err
}

// tellEnd answers TTL and its kin.
func tellEnd(millis int64, at bool) func(*Call) error {
	return func(c *Call) error {
		got, there, err := c.standing(c.key(1))
		switch {
		case !there:
			c.int(-2)
		case got.Ends == 0:
			c.int(-1)
		case at:
			c.int(c.Env.Clock.DayOf(got.Ends) / millis)
		default:
			c.int((max(0, got.Ends-c.Env.Clock.EndAfter(0)) + millis/2) / millis)
		}
		return err
	}
}
