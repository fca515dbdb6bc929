package ring

import "math"

// balance moves slots between members to bring their loads close to their quotas.
//
// Transfers that move no data are free. Transfers that move data are made only for unbalanced members, which
// miss their quota by more than the slack, and bring those members exactly to their quota. For the first
// three owners, balance prefers chains that move data only once, even if that takes other members to the edge
// of their slack.
func (st *stage) balance() {
	s := newSearch(st)
	switch {
	case !st.open:
		s.exhaustDue(chains{moves: math.MaxInt})
	case st.first > 0:
		s.exhaustDue(chains{})
		s.exhaustDue(chains{moves: math.MaxInt, behind: true})
		s.exhaustDue(chains{moves: math.MaxInt})
	default:
		s.exhaust(chains{})
		s.align(true)
		s.align(false)
		s.exhaustDue(chains{moves: 1})
		s.exhaustDue(chains{moves: 1, loose: true})
		s.exhaustDue(chains{moves: math.MaxInt})
	}
}

// slackOf returns by how many slots m may miss its quota before data is moved for it. The slack is under 2%,
// well within the balance goal of 5%.
func (st *stage) slack(m uint16) int { return st.quota[m] / 64 }

// alignPositions prefers transfers in which the giver is over its quota at the slot's own position in the
// owner list, so that balance also improves for n below three. If both is true, the receiver must also be
// under its quota at that position.
func (s *search) align(both bool) {
	for pos, short := range s.short {
		s.exhaustDue(chains{
			moves: 1,
			place: func(slot int) bool { return s.position(slot) == pos },
			from:  func(u uint16) bool { return short[u] < 0 },
			to:    func(v uint16) bool { return short[v] > 0 || !both },
		})
	}
}

// applyForUnbalanced applies the chains matching c that start or end at an unbalanced member. It begins with
// the chains that do both.
func (s *search) exhaustDue(c chains) {
	from, to := c, c
	from.from = func(u uint16) bool { return s.due[u] && c.starts(u) }
	to.to = func(v uint16) bool { return s.due[v] && c.ends(v) }
	both := from
	both.to = to.to
	s.exhaust(both)
	s.exhaust(from)
	s.exhaust(to)
}
