package draft

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file reads sorted sets by score: from the cluster, with what the program has changed.

// moved is a member that the program has changed.
type moved struct {
	was, is       kv.Place
	stood, stands bool
	now           coordinator.Scored
}

// moved lists the members that the program has changed.
func (d *Draft) moved() (all []moved) {
	for name, i := range d.kinds[kv.ItemZSet].known {
		if i.op.Verb == 0 {
			continue
		}
		m := moved{now: coordinator.Scored{Name: name, NameTail: i.op.NameTail}}
		if score, ok := i.was.Score(); ok {
			m.was, m.stood = kv.Place{Score: score, Name: name}, true
		}
		if score, err := kv.ParseNumber(string(i.shown(name).Data)); err == nil && i.stands() {
			m.now.Score = score
			m.is, m.stands = placeOf(m.now), true
		}
		all = append(all, m)
	}
	return all
}

func placeOf(s coordinator.Scored) kv.Place { return kv.Place{Score: s.Score.Float(), Name: s.Name} }

// ByScore returns members of the sorted set by score.
func (d *Draft) ByScore(ctx context.Context, q coordinator.ByScore) (found []coordinator.Scored, more bool, err error) {
	if err := d.open(ctx, q.Key); err != nil {
		return nil, false, err
	}
	changed := d.moved()
	if len(changed) == 0 && !d.kinds[kv.ItemZSet].whole {
		return d.scored(ctx, q.Scores)
	}
	w, err := d.window(ctx, q.Scores, changed)
	if err != nil || w.none {
		return nil, false, err
	}
	w.add(&q.Scores, changed)
	found = w.members[min(max(0, q.Skip-w.skipped), len(w.members)):]
	more = w.more || len(found) > q.Limit
	return found[:min(len(found), q.Limit)], more, nil
}

// add has the changed members take their places in the window, and before it.
func (w *window) add(q *kv.Scores, changed []moved) {
	for _, m := range changed {
		if w.inside && m.stood && q.Holds(m.was) && q.Order(m.was, w.first) < 0 {
			w.skipped--
		}
		switch {
		case !m.stands || !q.Holds(m.is) || w.more && q.Order(m.is, w.last) > 0:
		case w.inside && q.Order(m.is, w.first) < 0:
			w.skipped++
		default:
			w.members = append(w.members, m.now)
		}
	}
	slices.SortFunc(w.members, func(a, b coordinator.Scored) int { return q.Order(placeOf(a), placeOf(b)) })
}

// scored reads members from the cluster.
func (d *Draft) scored(ctx context.Context, q kv.Scores) ([]coordinator.Scored, bool, error) {
	got, err := rest(ctx, d, kv.ItemZSet, func(ctx context.Context) (got byScore, err error) {
		got.found, got.more, err = d.source.ByScore(ctx, q)
		return got, err
	})
	return got.found, got.more, err
}

// CountScores returns how many members of the sorted set are in a range.
func (d *Draft) CountScores(ctx context.Context, q coordinator.ByScore) (n uint64, err error) {
	if err := d.open(ctx, q.Key); err != nil {
		return 0, err
	}
	if c := &d.kinds[kv.ItemZSet]; c.whole {
		d.restOnNone(c)
		for name, i := range c.known {
			if score, ok := i.is.Score(); ok && q.Holds(kv.Place{Score: score, Name: name}) {
				n++
			}
		}
		return n, nil
	}
	counted, err := rest(ctx, d, kv.ItemZSet, func(ctx context.Context) (number, error) {
		n, err := d.source.CountScores(ctx, q.Scores)
		return number(n), err
	})
	n = uint64(counted)
	for _, m := range d.moved() {
		if m.stood && q.Holds(m.was) {
			n--
		}
		if m.stands && q.Holds(m.is) {
			n++
		}
	}
	return n, err
}

// window is a part of what the cluster has in a range, less what the program has changed.
type window struct {
	members     []coordinator.Scored
	first, last kv.Place
	inside      bool // there are members before it
	skipped     int  // so many
	more        bool // others follow
	none        bool // the range ends before it
}

// window reads enough around the places that are asked for, wherever the changed members were and are.
func (d *Draft) window(ctx context.Context, q kv.Scores, changed []moved) (w window, err error) {
	isChanged := make(map[string]bool, len(changed))
	for _, m := range changed {
		isChanged[m.now.Name] = true
	}
	need := q.Limit + 2*len(changed) + 1
	q.Skip = max(0, q.Skip-len(changed))
	if c := &d.kinds[kv.ItemZSet]; c.whole {
		d.restOnNone(c)
		for name, i := range c.known {
			if score, ok := i.is.Score(); ok && !isChanged[name] && q.Holds(kv.Place{Score: score, Name: name}) {
				w.members = append(w.members, coordinator.Scored{Name: name, NameTail: c.tails[name], Score: kv.NumberOf(score)})
			}
		}
		return w, nil
	}
	w.skipped, w.inside, w.more = q.Skip, q.Skip > 0, true
	for first := true; w.more && len(w.members) < need; first = false {
		q.Limit = min(need, coordinator.MaxRange)
		var found []coordinator.Scored
		if found, w.more, err = d.scored(ctx, q); err != nil {
			return w, err
		}
		if len(found) == 0 {
			w.none = first && q.Skip > 0
			return w, nil
		}
		if first {
			w.first = placeOf(found[0])
		}
		w.last = placeOf(found[len(found)-1])
		w.members = append(w.members, slices.DeleteFunc(found, func(s coordinator.Scored) bool { return isChanged[s.Name] })...)
		q.After, q.Skip = &kv.Place{Score: w.last.Score, Name: w.last.Name}, 0
	}
	return w, nil
}
