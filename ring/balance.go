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
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt})
	case st.first > 0:
		s.applyForUnbalanced(chainFilter{})
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt, behind: true})
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt})
	default:
		s.applyAll(chainFilter{})
		s.alignPositions(true)
		s.alignPositions(false)
		s.applyForUnbalanced(chainFilter{moves: 1})
		s.applyForUnbalanced(chainFilter{moves: 1, loose: true})
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt})
	}
}

// slackOf returns by how many slots m may miss its quota before data is moved for it. The slack is under 2%,
// well within the balance goal of 5%.
func (st *stage) slackOf(m uint16) int { return st.quota[m] / 64 }

// alignPositions prefers transfers in which the giver is over its quota at the slot's own position in the
// owner list, so that balance also improves for n below three. If both is true, the receiver must also be
// under its quota at that position.
func (s *search) alignPositions(both bool) {
	for pos, short := range s.deficit {
		s.applyForUnbalanced(chainFilter{
			moves: 1,
			slot:  func(slot int) bool { return s.positionOf(slot) == pos },
			from:  func(u uint16) bool { return short[u] < 0 },
			to:    func(v uint16) bool { return short[v] > 0 || !both },
		})
	}
}

// applyForUnbalanced applies the chains matching c that start or end at an unbalanced member. It begins with
// the chains that do both.
func (s *search) applyForUnbalanced(c chainFilter) {
	from, to := c, c
	from.from = func(u uint16) bool { return s.unbalanced[u] && c.canStart(u) }
	to.to = func(v uint16) bool { return s.unbalanced[v] && c.canEnd(v) }
	both := from
	both.to = to.to
	s.applyAll(both)
	s.applyAll(from)
	s.applyAll(to)
}
