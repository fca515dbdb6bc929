package datatypes

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/kv"
)

// A listing by name can neither count nor run backwards, but the score index can do both. If all members have the same
// score, as Redis requires for lexicographic ranges, the two orders are the same. That takes several reads, which see one version
// only in a linearizable bucket.

// shortNameRange is the number of members below which listing a range is cheaper than the reads of the score index.
const shortNameRange = 64

// listOrFindScore returns the score that all members share, if the range is long and the score index can serve it. Otherwise
// it returns all members in the range.
func listOrFindScore(c *command.Call, key kv.Key, r coordinator.Range) (items []entry, score *float64, err error) {
	r.Kind = kv.ItemZSet
	if c.HasHomes() && !isLongName(r.From) && !isLongName(r.To) { // the index has only the shortened form of a long name
		probe := r
		probe.Limit = shortNameRange
		if items, err = listItems(c, key, probe, false); err != nil || len(items) < shortNameRange {
			return items, nil, err
		}
		if score, err = findSharedScore(c, key); err != nil || score != nil {
			return nil, score, err
		}
	}
	items, err = listByName(c, key, r)
	return items, nil, err
}

// findSharedScore returns the score of all members, or nil if their scores differ.
func findSharedScore(c *command.Call, key kv.Key) (*float64, error) {
	q := kv.Scores{From: math.Inf(-1), To: math.Inf(1), Limit: 1}
	lowest, _, err := c.ByScore(key, q)
	if err != nil || len(lowest) == 0 {
		return nil, err
	}
	q.Reverse = true
	highest, _, err := c.ByScore(key, q)
	if err != nil || len(highest) == 0 || highest[0].Score.Float() != lowest[0].Score.Float() {
		return nil, err
	}
	return new(lowest[0].Score.Float()), nil
}

// selectNamesBelow returns a descending query for the members with a score whose names sort before end. An empty end is no bound.
func selectNamesBelow(score float64, end string) kv.Scores {
	q := kv.Scores{From: score, To: score, Reverse: true}
	if end != "" {
		q.After = &kv.Place{Score: score, Name: end}
	}
	return q
}

// countByName returns the number of members in a lexicographic range.
func countByName(c *command.Call, key kv.Key, s selection) (uint64, error) {
	if s.empty {
		return 0, checkType(c, key, kv.ItemZSet)
	}
	items, score, err := listOrFindScore(c, key, s.names)
	if score == nil {
		return uint64(len(items)), err
	}
	n, err := c.CountScores(key, selectNamesBelow(*score, s.names.To))
	if err != nil || s.names.From == "" {
		return n, err
	}
	before, err := c.CountScores(key, selectNamesBelow(*score, s.names.From))
	return n - before, err
}

// selectLastByName returns the members of a descending lexicographic range that has a limit.
func selectLastByName(c *command.Call, key kv.Key, s selection) ([]coordinator.ScoredMember, error) {
	items, score, err := listOrFindScore(c, key, s.names)
	if score == nil {
		return s.applyOrderAndLimit(items), err
	}
	found, err := selectByScore(c, key, selectNamesBelow(*score, s.names.To), s.offset, s.limit)
	return slices.DeleteFunc(found, func(m coordinator.ScoredMember) bool { return escapeName(m.Name) < s.names.From }), err
}
