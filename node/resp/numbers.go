package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// addWhole answers INCR and its kin.
func addWhole(sign int64, given bool) func(*Call) error {
	return func(c *Call) error {
		by := int64(1)
		if given {
			var err error
			if by, err = c.integer(2); err != nil {
				return err
			}
		}
		return c.addTo(coordinator.Op{Amount: kv.Number{Whole: sign * by}, Whole: true}, errNotInteger)
	}
}

func addFraction(c *Call) error {
	by, err := c.fraction(2)
	if err != nil {
		return err
	}
	return c.addTo(coordinator.Op{Amount: kv.NumberOf(by)}, errNotFloat)
}

// addTo adds to a number of the key, and answers the sum. otherwise is the error if it is none.
func (c *Call) addTo(op coordinator.Op, otherwise error) error {
	n, err := c.add(op)
	if hasCode(err, kv.CodeNotNumber) {
		if !c.InProcedure {
			return c.atOwner(c.key(1))
		}
		n, err = c.addToText(op, otherwise)
	}
	switch {
	case err != nil:
		return err
	case op.Whole:
		c.int(n.Whole)
	default:
		c.text(n.String())
	}
	return nil
}

// add adds to what op names under the key of the call, and returns the sum.
func (c *Call) add(op coordinator.Op) (kv.Number, error) {
	if op.Amount.Check() != nil {
		return kv.Number{}, errOverflow
	}
	op.Verb = coordinator.VerbAdd
	done, err := c.edit(c.key(1), op)
	if err != nil {
		return kv.Number{}, err
	}
	return done[0].Number, nil
}

// addToText adds to a number in a form that only clients of Redis know, such as 07 or .5. It is
// for an owner of the key.
func (c *Call) addToText(op coordinator.Op, otherwise error) (kv.Number, error) {
	look := coordinator.Look{Key: c.key(1)}
	if op.Item.Kind != 0 {
		look.Items = []coordinator.Item{op.Item}
	}
	old, err := c.look(look, op.Item.Kind)
	if err != nil {
		return kv.Number{}, err
	}
	text := old.Own.Data
	if op.Item.Kind != 0 {
		text = old.Items[0].Data
	}
	if op.Whole {
		if _, err := parseInteger(text); err == nil {
			otherwise = errOverflow
		}
		return kv.Number{}, otherwise
	}
	f, err := parseFloat(text)
	switch {
	case err != nil:
		return kv.Number{}, otherwise
	case math.IsInf(f, 0):
		return kv.Number{}, errInfinite
	}
	plain := coordinator.Op{
		Verb: coordinator.VerbSet, Item: op.Item, NameTail: op.NameTail, Value: []byte(kv.NumberOf(f).String()), Ends: old.Ends,
	}
	if _, err := c.edit(c.key(1), plain); err != nil {
		return kv.Number{}, err
	}
	return c.add(op)
}

// topScore is the highest score that is stored. It stands for an infinite one: JSON has none,
// and what is added to it changes nothing.
const topScore = 0x1.ffffffffffffep+1023

// storedScore returns the score that is kept for one of a client.
func storedScore(f float64) float64 { return max(-topScore, min(topScore, f)) }

// givenScore returns the score of a client that is kept as f.
func givenScore(f float64) float64 {
	if math.Abs(f) < topScore {
		return f
	}
	return math.Inf(int(math.Copysign(1, f)))
}

// sum adds scores. Opposite infinite ones make 0, as with a Redis.
func sum(a, b float64) float64 { return orZero(a + b) }

func orZero(f float64) float64 {
	if math.IsNaN(f) {
		return 0
	}
	return f
}
