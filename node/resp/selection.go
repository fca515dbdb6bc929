package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file reads which members of a sorted set are meant: by rank, by score or by name.

// selection says which members are meant.
type selection struct {
	by      order
	reverse bool // the highest comes first

	first, last int64 // ranks
	scores      kv.Scores
	names       coordinator.Range
	none        bool // no name can be in the range

	withScores   bool
	limited      bool
	offset, most int64 // of what is in the range; most < 0: all
}

// order is that in which members are counted.
type order uint8

const (
	byRank order = iota
	byScore
	byName
)

// selection completes s by what the words from the third on say.
func (c *Call) selection(s selection) (selection, error) {
	s.most = -1
	if err := c.selectionOptions(&s); err != nil {
		return s, err
	}
	low, high := 2, 3
	if s.reverse && s.by != byRank {
		low, high = 3, 2
	}
	var err error
	switch s.by {
	case byRank:
		if s.first, err = c.integer(2); err == nil {
			s.last, err = c.integer(3)
		}
	case byScore:
		s.scores.Reverse = s.reverse
		if s.scores.From, err = scoreBound(c.args[low], math.Inf(1)); err == nil {
			s.scores.To, err = scoreBound(c.args[high], math.Inf(-1))
		}
	case byName:
		s.names, s.none, err = nameBounds(c.args[low], c.args[high])
	}
	return s, err
}

// selectionOptions reads what stands behind the range. Only ZRANGE says there what it goes
// by.
func (c *Call) selectionOptions(s *selection) error {
	var scores, names bool
	options, limits := map[string]*bool{"withscores": &s.withScores}, s.by != byRank
	if lower(c.args[0]) == "zrange" {
		options["byscore"], options["bylex"], options["rev"], limits = &scores, &names, &s.reverse, true
	} else if s.by == byName {
		options = nil
	}
	for i := 4; i < len(c.args); i++ {
		if option := options[lower(c.args[i])]; option != nil {
			*option = true
			continue
		}
		if !limits || !c.is(i, "LIMIT") || i+2 >= len(c.args) {
			return errSyntax
		}
		if err := c.limits(s, i+1); err != nil {
			return err
		}
		i += 2
	}
	switch {
	case scores && names:
		return errSyntax
	case scores:
		s.by = byScore
	case names:
		s.by = byName
	}
	return s.check()
}

func (c *Call) limits(s *selection, i int) (err error) {
	s.limited = true
	if s.offset, err = c.integer(i); err == nil {
		s.most, err = c.integer(i + 1)
	}
	return err
}

func (s *selection) check() error {
	switch {
	case s.limited && s.by == byRank:
		return failf("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
	case s.withScores && s.by == byName:
		return failf("syntax error, WITHSCORES not supported in combination with BYLEX")
	}
	return nil
}

// scoreBound reads an end of a range of scores. One that is excluded gives way to its
// neighbour inward.
func scoreBound(word []byte, inward float64) (float64, error) {
	excluded := len(word) > 0 && word[0] == '('
	if excluded {
		word = word[1:]
	}
	f, err := parseFloat(word)
	if err != nil {
		return 0, failf("min or max is not a float")
	}
	switch {
	case excluded:
		f = math.Nextafter(storedScore(f), inward)
	case f == inward: // none but infinite scores
		f = storedScore(f)
	}
	return f, nil
}

// nameBounds reads the ends of a range of names: [a, (a, - or +.
func nameBounds(low, high []byte) (r coordinator.Range, none bool, err error) {
	from, first, err := nameBound(low, '(')
	if err != nil {
		return r, false, err
	}
	to, last, err := nameBound(high, '[')
	if err != nil {
		return r, false, err
	}
	if first == '+' || last == '-' || last != '+' && from >= to {
		return r, true, nil
	}
	return coordinator.Range{From: from, To: to}, false, nil
}

// nameBound returns the first name that is not before an end of a range, or, if it begins
// with behind, the first after it.
func nameBound(word []byte, behind byte) (name string, kind byte, err error) {
	switch {
	case len(word) == 1 && (word[0] == '-' || word[0] == '+'):
		return "", word[0], nil
	case len(word) == 0 || word[0] != '[' && word[0] != '(':
		return "", 0, failf("min or max not valid string range item")
	}
	name = kept(string(word[1:]))
	if word[0] == behind {
		name += "\x00"
	}
	return name, word[0], nil
}
