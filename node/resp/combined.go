package resp

import (
	"cmp"
	"errors"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file answers what is made of several sorted sets. Members of sets take part, too, with
// a score of 1.

// combining is what ZUNION and its like are asked.
type combining struct {
	names      [][]byte
	weights    []float64
	combine    func(a, b float64) float64
	withScores bool
	into       *kv.Key // which takes the answer; nil: the client does
}

// combining reads the words. Only where scores are combined may the words say how.
func (c *Call) combining(scores bool) (a combining, err error) {
	i, err := c.combined(&a)
	if err != nil {
		return a, err
	}
	a.combine = sum
	for ; i < len(c.args); i++ {
		switch {
		case a.into == nil && c.is(i, "WITHSCORES"):
			a.withScores = true
		case scores && c.is(i, "AGGREGATE") && i+1 < len(c.args):
			i++
			if a.combine = aggregates[lower(c.args[i])]; a.combine == nil {
				return a, errSyntax
			}
		case scores && c.is(i, "WEIGHTS") && i+len(a.names) < len(c.args):
			for range a.names {
				i++
				w, err := c.float(i)
				if err != nil {
					return a, failf("weight value is not a float")
				}
				a.weights = append(a.weights, w)
			}
		default:
			return a, errSyntax
		}
	}
	return a, nil
}

// combined reads which sets are combined, and where the answer goes. It returns where the options begin.
func (c *Call) combined(a *combining) (rest int, err error) {
	count := 1
	if strings.HasSuffix(lower(c.args[0]), "store") {
		into := c.key(1)
		a.into, count = &into, 2
	}
	a.names, rest, err = c.counted(count)
	return rest, err
}

var aggregates = map[string]func(a, b float64) float64{"sum": sum, "min": math.Min, "max": math.Max}

// scoresOf returns the members of a sorted set or a set, with their scores.
func (c *Call) scoresOf(name []byte) (map[string]float64, error) {
	key := kv.Key{Bucket: c.Bucket(), Name: string(name)}
	members, err := c.list(key, coordinator.Range{Kind: kv.ItemZSet}, false)
	score := scoreOf
	if errors.Is(err, errWrongType) {
		members, err = c.list(key, coordinator.Range{Kind: kv.ItemSet}, true)
		score = func(coordinator.Shown) float64 { return 1 }
	}
	scores := make(map[string]float64, len(members))
	for _, m := range members {
		scores[m.Name] = score(m)
	}
	return scores, err
}

// weighed returns the scores of each set, times its weight.
func (c *Call) weighed(a *combining) ([]map[string]float64, error) {
	sets := make([]map[string]float64, len(a.names))
	for i, name := range a.names {
		var err error
		if sets[i], err = c.scoresOf(name); err != nil {
			return nil, err
		}
		for m := range sets[i] {
			if a.weights != nil {
				sets[i][m] = orZero(sets[i][m] * a.weights[i])
			}
		}
	}
	return sets, nil
}

func zunion(c *Call) error { return c.answerCombined(true, uniteScores) }
func zinter(c *Call) error { return c.answerCombined(true, intersectScores) }
func zdiff(c *Call) error  { return c.answerCombined(false, subtractScores) }

// scoreMerger merges a sorted set into the result so far, which it may change. Its cost depends only on the size of other.
type scoreMerger func(result, other map[string]float64, combine func(a, b float64) float64) map[string]float64

func uniteScores(result, other map[string]float64, combine func(a, b float64) float64) map[string]float64 {
	for m, score := range other {
		if was, there := result[m]; there {
			score = combine(was, score)
		}
		result[m] = score
	}
	return result
}

func intersectScores(result, other map[string]float64, combine func(a, b float64) float64) map[string]float64 {
	both := map[string]float64{}
	for m, score := range other {
		if was, there := result[m]; there {
			both[m] = combine(was, score)
		}
	}
	return both
}

func subtractScores(result, other map[string]float64, _ func(a, b float64) float64) map[string]float64 {
	for m := range other {
		delete(result, m)
	}
	return result
}

func has(set map[string]float64, member string) bool {
	_, there := set[member]
	return there
}

// answerCombined answers the first set, into which all others are taken one after the other. The
// command may store that in place of a key.
func (c *Call) answerCombined(scores bool, merge scoreMerger) error {
	a, err := c.combining(scores)
	if err != nil {
		return err
	}
	sets, err := c.weighed(&a)
	if err != nil {
		return err
	}
	for _, other := range sets[1:] {
		sets[0] = merge(sets[0], other, a.combine)
	}
	if a.into != nil {
		return c.storeScores(*a.into, sets[0])
	}
	members := slices.SortedFunc(maps.Keys(sets[0]), func(m, n string) int {
		return cmp.Or(cmp.Compare(sets[0][m], sets[0][n]), cmp.Compare(m, n))
	})
	if a.withScores {
		c.couples(len(members), func(i int) {
			c.text(members[i])
			c.double(sets[0][members[i]])
		})
		return nil
	}
	c.texts(members)
	return nil
}

func zintercard(c *Call) error {
	names, rest, err := c.counted(1)
	if err != nil {
		return err
	}
	limit, err := c.limited(rest)
	if err != nil {
		return err
	}
	sets, err := c.weighed(&combining{names: names})
	if err != nil {
		return err
	}
	n := int64(0)
	for m := range sets[0] {
		if !slices.ContainsFunc(sets[1:], func(other map[string]float64) bool { return !has(other, m) }) {
			n++
		}
	}
	c.int(min(n, limit))
	return nil
}
