package datatypes

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/kv"
)

// A field or member name longer than 2 KiB is stored as its first 2 KiB plus a hash (see [kv.StoredName]).
// The cluster sorts by stored name, so long names with the same first 2 KiB end up in hash order, which
// differs from Redis. Such names form a tie. In a listing by score, a tie also requires equal scores.
//
// This file restores the order of Redis. If a requested range begins or ends inside a tie, it reads the whole
// tie and sorts by full name.

// isLongName reports whether a field or member name exceeds 2 KiB and is therefore stored shortened. It
// accepts the stored or the full name.
func isLongName(name string) bool { return len(name) > kv.MaxItemBytes }

// tieRange takes a field or member name longer than 2 KiB. It returns the range that contains all such names
// with the same first 2 KiB.
func tieRange(name string) coordinator.Range {
	prefix := name[:kv.MaxItemBytes]
	return coordinator.Range{From: prefix + "\x00", To: prefix + strings.Repeat("\xff", kv.LongNameBytes-kv.MaxItemBytes+1)}
}

// readTie returns the sorted set members that follow m in the given direction and tie with it: they have the
// same score, and their names share the first 2 KiB.
func readTie(c *command.Call, key kv.Key, m coordinator.ScoredMember, reverse bool) (tied []coordinator.ScoredMember, err error) {
	if !isLongName(m.Name) {
		return nil, nil
	}
	place := positionOf(m)
	for next, err := range membersByScore(c, key, kv.Scores{From: place.Score, To: place.Score, Reverse: reverse, After: &place}, 1) {
		if err != nil || !isLongName(next.Name) || next.Name[:kv.MaxItemBytes] != m.Name[:kv.MaxItemBytes] {
			return tied, err
		}
		if err := c.Reserve(scoredBytes(next)); err != nil {
			return nil, err
		}
		tied = append(tied, next)
	}
	return tied, nil
}

// inRedisOrder returns the sorted set members that Redis would have at the same ranks as those in "found",
// under their full names. The two can differ because long names are stored shortened, and may then sort
// differently. The argument "skipped" is true if more members precede the range, and "cut" if more follow it.
func inRedisOrder(
	c *command.Call, key kv.Key, q kv.Scores, found []coordinator.ScoredMember, skipped, cut bool,
) ([]coordinator.ScoredMember, error) {
	if !slices.ContainsFunc(found, func(m coordinator.ScoredMember) bool { return isLongName(m.Name) }) {
		return withGivenNames(found), nil
	}
	var before, after []coordinator.ScoredMember
	var err error
	if skipped {
		before, err = readTie(c, key, found[0], !q.Reverse)
	}
	if cut && err == nil {
		after, err = readTie(c, key, found[len(found)-1], q.Reverse)
	}
	if err != nil {
		return nil, err
	}
	all := withGivenNames(slices.Concat(before, found, after))
	slices.SortFunc(all, func(a, b coordinator.ScoredMember) int { return q.Order(positionOf(a), positionOf(b)) })
	return all[len(before):][:len(found)], nil
}

// withGivenNames replaces the stored names of members with the names that clients gave them.
func withGivenNames(members []coordinator.ScoredMember) []coordinator.ScoredMember {
	for i, m := range members {
		members[i] = coordinator.ScoredMember{Name: unescapeName(kv.FullName(m.Name, m.NameTail)), Score: m.Score}
	}
	return members
}

// rankCorrection returns a member's rank in Redis minus its rank in the store. They can differ because names
// over 2 KiB are stored shortened.
func rankCorrection(c *command.Call, key kv.Key, name string, score float64, reverse bool) (int, error) {
	if !isLongName(escapeName(name)) {
		return 0, nil
	}
	m := coordinator.ScoredMember{Name: kv.StoredName(escapeName(name)), Score: kv.NumberOf(score)}
	before, err := readTie(c, key, m, !reverse)
	if err != nil {
		return 0, err
	}
	after, err := readTie(c, key, m, reverse)
	correction := -len(before)
	for _, other := range withGivenNames(slices.Concat(before, after)) {
		if other.Name < name != reverse {
			correction++
		}
	}
	return correction, err
}

// listByName is like listItems for a range whose bounds may be names over 2 KiB, which are stored shortened.
func listByName(c *command.Call, key kv.Key, r coordinator.Range) (items []entry, err error) {
	stored := r
	if isLongName(r.To) {
		stored.To = tieRange(r.To).To
	}
	if isLongName(r.From) {
		if items, err = listTie(c, key, r.Kind, r.From); err != nil {
			return nil, err
		}
		stored.From = tieRange(r.From).To
	}
	var rest []entry
	if stored.To == "" || stored.From < stored.To {
		rest, err = listItems(c, key, stored, false)
	}
	// The limit may have ended the page amid long names that share their first 2 KiB. Read all of those, so
	// that they can be sorted.
	if n := len(rest); n > 0 && n == r.Limit && isLongName(escapeName(rest[n-1].Name)) {
		last := escapeName(rest[n-1].Name)
		first := tieRange(last).From
		items = append(items, slices.DeleteFunc(rest, func(i entry) bool { return escapeName(i.Name) >= first })...)
		rest, err = listTie(c, key, r.Kind, last)
	}
	items = append(items, rest...)
	if isLongName(r.From) || isLongName(r.To) {
		items = slices.DeleteFunc(items, func(i entry) bool {
			return escapeName(i.Name) < r.From || r.To != "" && escapeName(i.Name) >= r.To
		})
	}
	return items, err
}

// listTie returns all items whose names are longer than 2 KiB and share their first 2 KiB with the given
// name. These items are stored in hash order, so they must be sorted together.
func listTie(c *command.Call, key kv.Key, kind kv.ItemKind, name string) ([]entry, error) {
	tie := tieRange(name)
	tie.Kind = kind
	return listItems(c, key, tie, false)
}
