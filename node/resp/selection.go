package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file reads which members of a sorted set are meant: by rank, by score or by name.

// selection says which members are meant.
type selection struct {
	by      rangeKind
	reverse bool // the highest comes first

	first, last int64 // ranks
	scores      kv.Scores
	names       coordinator.Range
	empty       bool // no name can be in the range

	withScores    bool
	limited       bool
	offset, limit int64 // of what is in the range; most < 0: all
}

// rangeKind is that in which members are counted.
type rangeKind uint8

const (
	byRank rangeKind = iota
	byScore
	byName
)

// parseSelection completes s by what the words from the third on say.
func (c *Call) parseSelection(s selection) (selection, error) {
	s.limit = -1
	if err := c.parseSelectionOptions(&s); err != nil {
		return s, err
	}
	low, high := 2, 3
	if s.reverse && s.by != byRank {
		low, high = 3, 2
	}
	var err error
	switch s.by {
	case byRank:
		if s.first, err = c.Int(2); err == nil {
			s.last, err = c.Int(3)
		}
	case byScore:
		s.scores.Reverse = s.reverse
		if s.scores.From, err = parseScoreBound(c.Args[low], math.Inf(1)); err == nil {
			s.scores.To, err = parseScoreBound(c.Args[high], math.Inf(-1))
		}
	case byName:
		s.names, s.empty, err = parseNameBounds(c.Args[low], c.Args[high])
	}
	return s, err
}

// parseSelectionOptions reads what stands behind the range. Only ZRANGE says there what it goes
// by.
func (c *Call) parseSelectionOptions(s *selection) error {
	var scores, names bool
	options, limits := map[string]*bool{"withscores": &s.withScores}, s.by != byRank
	if Lower(c.Args[0]) == "zrange" {
		options["byscore"], options["bylex"], options["rev"], limits = &scores, &names, &s.reverse, true
	} else if s.by == byName {
		options = nil
	}
	for i := 4; i < len(c.Args); i++ {
		if option := options[Lower(c.Args[i])]; option != nil {
			*option = true
			continue
		}
		if !limits || !c.IsOption(i, "LIMIT") || i+2 >= len(c.Args) {
			return ErrSyntax
		}
		if err := c.parseLimitOption(s, i+1); err != nil {
			return err
		}
		i += 2
	}
	switch {
	case scores && names:
		return ErrSyntax
	case scores:
		s.by = byScore
	case names:
		s.by = byName
	}
	return s.checkOptions()
}

func (c *Call) parseLimitOption(s *selection, i int) (err error) {
	s.limited = true
	if s.offset, err = c.Int(i); err == nil {
		s.limit, err = c.Int(i + 1)
	}
	return err
}

func (s *selection) checkOptions() error {
	switch {
	case s.limited && s.by == byRank:
		return Errorf("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
	case s.withScores && s.by == byName:
		return Errorf("syntax error, WITHSCORES not supported in combination with BYLEX")
	}
	return nil
}

// parseScoreBound reads an end of a range of scores. One that is excluded gives way to its
// neighbour inward.
func parseScoreBound(word []byte, inward float64) (float64, error) {
	excluded := len(word) > 0 && word[0] == '('
	if excluded {
		word = word[1:]
	}
	f, err := ParseFloat(word)
	if err != nil {
		return 0, Errorf("min or max is not a float")
	}
	switch {
	case excluded:
		f = math.Nextafter(storedScore(f), inward)
	case f == inward: // none but infinite scores
		f = storedScore(f)
	}
	return f, nil
}

// parseNameBounds reads the ends of a range of names: [a, (a, - or +.
func parseNameBounds(low, high []byte) (r coordinator.Range, none bool, err error) {
	from, first, err := parseNameBound(low, '(')
	if err != nil {
		return r, false, err
	}
	to, last, err := parseNameBound(high, '[')
	if err != nil {
		return r, false, err
	}
	if first == '+' || last == '-' || last != '+' && from >= to {
		return r, true, nil
	}
	return coordinator.Range{From: from, To: to}, false, nil
}

// parseNameBound returns the first name that is not before an end of a range, or, if it begins
// with behind, the first after it.
func parseNameBound(word []byte, behind byte) (name string, kind byte, err error) {
	switch {
	case len(word) == 1 && (word[0] == '-' || word[0] == '+'):
		return "", word[0], nil
	case len(word) == 0 || word[0] != '[' && word[0] != '(':
		return "", 0, Errorf("min or max not valid string range item")
	}
	name = escapeName(string(word[1:]))
	if word[0] == behind {
		name += "\x00"
	}
	return name, word[0], nil
}
