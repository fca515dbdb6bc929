package parse

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/duration"
	"github.com/starling-kv/starling/kv"
)

// A Param is a query parameter that a route accepts. Its function Set parses the parameter's value and stores
// it in T, the struct of all parsed parameters.
type Param[T any] struct {
	Name string
	Set  func(into *T, value string) error
	// Repeatable allows the parameter several times in one query. Set is called for each value.
	Repeatable bool
}

// Query parses a raw query string into a T. It refuses unknown and repeated parameters, so that a misspelled
// w=3 does not silently select the default.
func Query[T any](query []byte, known []Param[T]) (T, error) {
	// Most requests have no query. Returning early avoids allocating the result struct on the heap.
	if len(query) == 0 {
		return *new(T), nil
	}
	var into T
	seen := 0
	for rest := string(query); rest != ""; {
		var piece string
		piece, rest, _ = strings.Cut(rest, "&")
		name, value, err := decodeParam(piece)
		if err != nil {
			return into, err
		}
		i := indexParam(known, name)
		switch {
		case i < 0:
			return into, badRequest(fmt.Sprintf("unknown parameter %q: %s", name, listParams(known)))
		case seen&(1<<i) != 0 && !known[i].Repeatable:
			return into, badRequest(fmt.Sprintf("parameter %s is given twice: send it only once", name))
		}
		seen |= 1 << i
		if err := known[i].Set(&into, value); err != nil {
			return into, badRequest(fmt.Sprintf("parameter %s: %v", name, err))
		}
	}
	return into, nil
}

// FindParam returns the first value of one parameter, decoded exactly as by [Query].
func FindParam(query []byte, wanted string) (value string, found bool, err error) {
	for piece := range strings.SplitSeq(string(query), "&") {
		if name, value, err := decodeParam(piece); err != nil || name == wanted {
			return value, err == nil, err
		}
	}
	return "", false, nil
}

// decodeParam decodes "name=value", in which "+" is a space.
func decodeParam(piece string) (name, value string, err error) {
	name, value, _ = strings.Cut(strings.ReplaceAll(piece, "+", " "), "=")
	if name, err = Unescape(name); err == nil {
		value, err = Unescape(value)
	}
	return name, value, err
}

func indexParam[T any](known []Param[T], name string) int {
	for i := range known {
		if known[i].Name == name {
			return i
		}
	}
	return -1
}

func listParams[T any](known []Param[T]) string {
	if len(known) == 0 {
		return "this route accepts no parameters"
	}
	names := make([]string, len(known))
	for i, p := range known {
		names[i] = p.Name
	}
	return "this route accepts " + strings.Join(names, ", ")
}

// Bool parses exactly "true" or "false".
func Bool(v string) (bool, error) {
	switch v {
	case "true":
		return true, nil
	case "false":
		return false, nil
	}
	return false, fmt.Errorf("%q: use true or false", v)
}

// ReplicaCount parses the parameter n, the number of replicas.
func ReplicaCount(v string) (int, error) {
	n, err := strconv.Atoi(v)
	if err != nil || n < 1 || n > kv.MaxN {
		return 0, fmt.Errorf("%q: use 1 to %d replicas", v, kv.MaxN)
	}
	return n, nil
}

// Timeout parses the timeout of a request: a duration, or a whole number of milliseconds.
func Timeout(v string) (time.Duration, error) {
	d, err := parseDuration(v, time.Millisecond)
	if err != nil || d < time.Millisecond || d > coordinator.MaxTimeout {
		return 0, fmt.Errorf("%q: use a duration from 1ms to %v, such as 250ms or 2s", v, coordinator.MaxTimeout)
	}
	return d, nil
}

// Expiry parses the time at which a value expires, or "never".
func Expiry(v string) (t time.Time, isNever bool, err error) {
	if v == "never" {
		return t, true, nil
	}
	if t, err = time.Parse(time.RFC3339, v); err != nil || t.Year() < 2000 {
		return t, false, fmt.Errorf("%q: use a time such as 2030-01-31T12:00:00Z, or never", v)
	}
	return t, false, nil
}

// TTL parses a time to live: a duration, or a whole number of seconds.
func TTL(v string) (time.Duration, error) {
	d, err := parseDuration(v, time.Second)
	if err != nil || d < coordinator.MinTTL || d > coordinator.MaxTTL {
		return 0, fmt.Errorf("%q: use seconds, or a duration such as 90s, 36h or 30d, from %v to 10 years", v, coordinator.MinTTL)
	}
	return d, nil
}

// parseDuration parses a duration, or a whole number of the given unit.
func parseDuration(v string, unit time.Duration) (time.Duration, error) {
	if d, err := duration.Parse(v); err == nil {
		return d, nil
	}
	n, err := strconv.ParseUint(v, 10, 32)
	return time.Duration(n) * unit, err
}
