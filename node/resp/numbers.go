package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// incrHandler answers INCR and its kin.
func incrHandler(sign int64, given bool) func(*Call) error {
	return func(c *Call) error {
		by := int64(1)
		if given {
			var err error
			if by, err = c.Int(2); err != nil {
				return err
			}
		}
		return c.incrementAndReply(coordinator.Op{Amount: kv.Number{Whole: sign * by}, Whole: true}, ErrNotInteger)
	}
}

func handleIncrByFloat(c *Call) error {
	by, err := c.FiniteFloat(2)
	if err != nil {
		return err
	}
	return c.incrementAndReply(coordinator.Op{Amount: kv.NumberOf(by)}, ErrNotFloat)
}

// incrementAndReply adds to a number of the key, and answers the sum. otherwise is the error if it is none.
func (c *Call) incrementAndReply(op coordinator.Op, otherwise error) error {
	n, err := c.incrementNumber(op)
	if HasCode(err, kv.CodeNotNumber) {
		if !c.InProcedure {
			return c.ForwardToHome(c.Key(1))
		}
		n, err = c.incrementText(op, otherwise)
	}
	switch {
	case err != nil:
		return err
	case op.Whole:
		c.WriteInt(n.Whole)
	default:
		c.WriteText(n.String())
	}
	return nil
}

// incrementNumber adds to what op names under the key of the call, and returns the sum.
func (c *Call) incrementNumber(op coordinator.Op) (kv.Number, error) {
	if op.Amount.Check() != nil {
		return kv.Number{}, ErrOverflow
	}
	op.Verb = coordinator.VerbAdd
	done, err := c.Apply(c.Key(1), op)
	if err != nil {
		return kv.Number{}, err
	}
	return done[0].Number, nil
}

// incrementText adds to a number in a form that only clients of Redis know, such as 07 or .5. It is
// for an owner of the key.
func (c *Call) incrementText(op coordinator.Op, otherwise error) (kv.Number, error) {
	look := coordinator.Look{Key: c.Key(1)}
	if op.Item.Kind != 0 {
		look.Items = []coordinator.Item{op.Item}
	}
	old, err := c.Read(look, op.Item.Kind)
	if err != nil {
		return kv.Number{}, err
	}
	text := old.Own.Data
	if op.Item.Kind != 0 {
		text = old.Items[0].Data
	}
	if op.Whole {
		if _, err := ParseInteger(text); err == nil {
			otherwise = ErrOverflow
		}
		return kv.Number{}, otherwise
	}
	f, err := ParseFloat(text)
	switch {
	case err != nil:
		return kv.Number{}, otherwise
	case math.IsInf(f, 0):
		return kv.Number{}, ErrInfinite
	}
	plain := coordinator.Op{
		Verb: coordinator.VerbSet, Item: op.Item, NameTail: op.NameTail, Value: []byte(kv.NumberOf(f).String()), Ends: old.Ends,
	}
	if _, err := c.Apply(c.Key(1), plain); err != nil {
		return kv.Number{}, err
	}
	return c.incrementNumber(op)
}

// maxStoredScore is the highest score that is stored. It stands for an infinite one: JSON has none,
// and what is added to it changes nothing.
const maxStoredScore = 0x1.ffffffffffffep+1023

// storedScore returns the score that is kept for one of a client.
func storedScore(f float64) float64 { return max(-maxStoredScore, min(maxStoredScore, f)) }

// clientScore returns the score of a client that is kept as f.
func clientScore(f float64) float64 {
	if math.Abs(f) < maxStoredScore {
		return f
	}
	return math.Inf(int(math.Copysign(1, f)))
}

// sumScores adds scores. Opposite infinite ones make 0, as with a Redis.
func sumScores(a, b float64) float64 { return zeroIfNaN(a + b) }

func zeroIfNaN(f float64) float64 {
	if math.IsNaN(f) {
		return 0
	}
	return f
}
