package cli

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/alecthomas/kong"
)

// unknownVariable is a variable that begins as those of this program do, and is
// none of them.
type unknownVariable struct {
	name    string
	nearest string // which it may have been meant to be; empty: none is near
}

func (s unknownVariable) String() string {
	text := s.name + " is no setting of this program"
	if s.nearest != "" {
		text += ": did you mean " + s.nearest + "?"
	}
	return text
}

// serviceLink matches the variables that Kubernetes gives to containers beside a
// service that is named after this program.
var serviceLink = regexp.MustCompile(`^STARLING_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?)$`)

// findUnknownVariables finds the strays of an environment of NAME=value, by name.
func findUnknownVariables(app *kong.Application, environment []string) []unknownVariable {
	known := map[string]bool{SecretVariable: true, TokenVariable: true, listenDefaultVariable: true}
	_ = kong.Visit(app, func(node kong.Visitable, next kong.Next) error {
		if f, ok := node.(*kong.Flag); ok {
			for _, name := range f.Envs {
				known[name] = true
			}
		}
		return next(nil)
	})
	var unknown []unknownVariable
	for _, assignment := range environment {
		name, _, _ := strings.Cut(assignment, "=")
		if strings.HasPrefix(name, EnvPrefix) && !known[name] && !serviceLink.MatchString(name) {
			unknown = append(unknown, unknownVariable{name, nearestVariable(name, slices.Sorted(maps.Keys(known)))})
		}
	}
	slices.SortFunc(unknown, func(a, b unknownVariable) int { return strings.Compare(a.name, b.name) })
	return unknown
}

// nearestVariable returns the variable that name was probably meant to be: of those that
// begin as it does, or differ from it in one letter of three at most, the one that
// takes the fewest changes.
func nearestVariable(name string, known []string) string {
	word := func(name string) string { return strings.ReplaceAll(strings.TrimPrefix(name, EnvPrefix), "_", "") }
	typed, found, best := word(name), "", 0
	for _, k := range known {
		meant := word(k)
		d := editDistance(typed, meant)
		begins := min(len(typed), len(meant)) > 2 && (strings.HasPrefix(typed, meant) || strings.HasPrefix(meant, typed))
		if (begins || 3*d <= len(typed)) && (found == "" || d < best) {
			found, best = k, d
		}
	}
	return found
}

// editDistance counts the letters to add, remove or replace to make b of a
// (Levenshtein's distance).
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			replaced := diagonal
			if a[i] != b[j] {
				replaced++
			}
			diagonal = row[j+1]
			row[j+1] = min(replaced, row[j]+1, diagonal+1)
		}
	}
	return row[len(b)]
}
