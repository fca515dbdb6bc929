package txn

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file reads sorted sets by score. It merges the stored members with the buffered writes.

// changedMember is a member of the sorted set that a buffered write has added, rescored or removed.
type changedMember struct {
	oldPlace, newPlace kv.Place
	existed, exists    bool
	current            coordinator.ScoredMember
}

// changedMembers returns the members of the sorted set that have buffered writes.
func (buf *WriteBuffer) changedMembers() (all []changedMember) {
	all = make([]changedMember, 0, buf.kinds[kv.ItemZSet].changed)
	for name, i := range buf.kinds[kv.ItemZSet].known {
		if i.op.Verb == 0 {
			continue
		}
		m := changedMember{current: coordinator.ScoredMember{Name: name, NameTail: i.op.NameTail}}
		if score, ok := i.stored.Score(); ok {
			m.oldPlace, m.existed = kv.Place{Score: score, Name: name}, true
		}
		if !i.exists() {
			all = append(all, m)
			continue
		}
		if score, err := kv.ParseNumber(string(i.toEntry(name).Data)); err == nil {
			m.current.Score = score
			m.newPlace, m.exists = placeOf(m.current), true
		}
		all = append(all, m)
	}
	return all
}

func placeOf(s coordinator.ScoredMember) kv.Place {
	return kv.Place{Score: s.Score.Float(), Name: s.Name}
}

// ByScore returns a page of the members of the sorted set in score order, with the buffered writes applied.
func (buf *WriteBuffer) ByScore(ctx context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error) {
	if err := buf.open(ctx, q.Key); err != nil {
		return nil, false, err
	}
	changed := buf.changedMembers()
	if len(changed) == 0 && !buf.kinds[kv.ItemZSet].complete {
		return buf.source.ByScore(ctx, q.Scores)
	}
	w, err := buf.readWindow(ctx, q.Scores, len(changed))
	if err != nil || w.pastEnd {
		return nil, false, err
	}
	w.mergeChanges(&q.Scores, changed)
	found = w.members[min(max(0, q.Skip-w.skipped), len(w.members)):]
	more = w.more || len(found) > q.Limit
	return found[:min(len(found), q.Limit)], more, nil
}

// mergeChanges applies a script's uncommitted changes to w, a page of sorted-set members that was read from
// the store. A changed member is added to the page if its new score falls within the page. Changes before the
// start of the page only shift the page's offset.
func (w *window) mergeChanges(q *kv.Scores, changed []changedMember) {
	for _, m := range changed {
		if w.midRange && m.existed && q.Holds(m.oldPlace) && q.Order(m.oldPlace, w.first) < 0 {
			w.skipped--
		}
		switch {
		case !m.exists || !q.Holds(m.newPlace) || w.more && q.Order(m.newPlace, w.last) > 0:
		case w.midRange && q.Order(m.newPlace, w.first) < 0:
			w.skipped++
		default:
			w.members = append(w.members, m.current)
		}
	}
	slices.SortFunc(w.members, func(a, b coordinator.ScoredMember) int { return q.Order(placeOf(a), placeOf(b)) })
}

// CountScores returns the number of members of the sorted set in a score range, including the buffered
// writes.
func (buf *WriteBuffer) CountScores(ctx context.Context, q coordinator.ScoreQuery) (n uint64, err error) {
	if err := buf.open(ctx, q.Key); err != nil {
		return 0, err
	}
	if c := &buf.kinds[kv.ItemZSet]; c.complete {
		for name, i := range c.known {
			if score, ok := i.current.Score(); ok && q.Holds(kv.Place{Score: score, Name: name}) {
				n++
			}
		}
		return n, nil
	}
	n, err = buf.source.CountScores(ctx, q.Scores)
	for _, m := range buf.changedMembers() {
		if m.existed && q.Holds(m.oldPlace) {
			n--
		}
		if m.exists && q.Holds(m.newPlace) {
			n++
		}
	}
	return n, err
}

// window is one page of the result of a score range query on a sorted set. It is read from the store, and at
// first omits the members that the script has changed. [window.mergeChanges] then adds those.
type window struct {
	members     []coordinator.ScoredMember
	first, last kv.Place
	midRange    bool // the page starts after the beginning of the score range
	skipped     int  // the offset of this page in the score range, in members
	more        bool // the score range has more members after this page
	pastEnd     bool // the requested offset lies beyond the end of the score range
}

// changedPrefix lets a script pop members from a sorted set one by one without rereading the members that it
// has already popped. It describes the first few stored members of a score range, all of which the script has
// changed or removed. A query can start after them.
type changedPrefix struct {
	start   float64 // the score at which the queried range begins
	reverse bool
	last    *kv.Place // the last member that a query can skip; nil if there is none
}

// prefixOf returns the members that the score query q need not read: those at the start of its range that the
// script has already changed or removed.
//
// The buffer remembers them for only one range. If q has another starting score or direction than the
// previous query, nothing is skipped.
func (buf *WriteBuffer) prefixOf(q *kv.Scores) *changedPrefix {
	p := changedPrefix{start: q.From, reverse: q.Reverse}
	if q.Reverse {
		p.start = q.To
	}
	if buf.prefix.start != p.start || buf.prefix.reverse != p.reverse {
		buf.prefix = p
	}
	return &buf.prefix
}

func (c *collection) isChanged(name string) bool {
	i := c.known[name]
	return i != nil && i.op.Verb != 0
}

// readWindow reads the stored members that q selects, plus extra members on both sides, because buffered
// writes may shift the ranks. The argument changed is the number of members with buffered writes.
func (buf *WriteBuffer) readWindow(ctx context.Context, q kv.Scores, changed int) (w window, err error) {
	c := &buf.kinds[kv.ItemZSet]
	if c.complete {
		for name, i := range c.known {
			if score, ok := i.current.Score(); ok && !c.isChanged(name) && q.Holds(kv.Place{Score: score, Name: name}) {
				w.members = append(w.members, coordinator.ScoredMember{Name: name, NameTail: c.tails[name], Score: kv.NumberOf(score)})
			}
		}
		return w, nil
	}
	need, prefix := q.Limit+1, new(changedPrefix)
	if q.Skip > 0 {
		need += 2 * changed
	} else if q.After == nil {
		prefix = buf.prefixOf(&q)
		q.After = prefix.last
	}
	q.Skip, q.Limit = max(0, q.Skip-changed), min(need+1, coordinator.MaxRange)
	w.skipped, w.midRange, w.more = q.Skip, q.Skip > 0, true
	for first := true; w.more && len(w.members) < need; first = false {
		var found []coordinator.ScoredMember
		if found, w.more, err = buf.source.ByScore(ctx, q); err != nil || len(found) == 0 {
			w.pastEnd = first && q.Skip > 0
			return w, err
		}
		if first {
			w.first = placeOf(found[0])
		}
		w.addPage(found, c, prefix)
		q.After, q.Skip, q.Limit = new(w.last), 0, min(4*q.Limit, coordinator.MaxRange)
	}
	return w, nil
}

// addPage appends stored sorted-set members to w, except those that the script has changed.
//
// If the score range begins with changed members, as after repeated pops, addPage records the last of them in
// prefix. Later queries can then start after that member.
func (w *window) addPage(page []coordinator.ScoredMember, c *collection, prefix *changedPrefix) {
	for _, m := range page {
		if w.last = placeOf(m); !c.isChanged(m.Name) {
			w.members = append(w.members, m)
		} else if len(w.members) == 0 {
			prefix.last = new(w.last)
		}
	}
}
