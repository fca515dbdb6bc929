package kv

import "cmp"

// Place is the position of a member in a sorted set. Members are ordered by score, then by name.
type Place struct {
	Score float64
	Name  string
}

// Compare orders places by score, then by name.
func (p Place) Compare(o Place) int {
	return cmp.Or(cmp.Compare(p.Score, o.Score), cmp.Compare(p.Name, o.Name))
}

// Scores is a query for up to Limit members of a sorted set within a range of scores.
type Scores struct {
	From, To float64 // lowest and highest score, both inclusive
	Reverse  bool    // return the highest scores first
	After    *Place  // last member of the previous page; nil for the first page
	Skip     int     // number of members to skip
	Limit    int
}

// Order compares two places in the direction that the query requests.
func (q *Scores) Order(a, b Place) int {
	if q.Reverse {
		return b.Compare(a)
	}
	return a.Compare(b)
}

// Holds reports whether p is within the score range and comes after q.After.
func (q *Scores) Holds(p Place) bool {
	return p.Score >= q.From && p.Score <= q.To && (q.After == nil || q.Order(p, *q.After) > 0)
}

// Score returns the score stored in r, the record of a sorted set member. It does not consider the expiry of
// the key. The result ok is false if the record holds no score.
func (r Record) Score() (score float64, ok bool) {
	n, found, err := r.Number(0)
	return n.Float(), found && err == nil
}
