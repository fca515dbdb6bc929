package api

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Names of query parameters that several routes share.
const (
	paramLimit = "limit" // largest number of entries in a page
	paramAfter = "after" // position after which a page starts
	paramFrom  = "from"
)

// A Param is one query parameter that a route knows, and how it is read into T.
type Param[T any] struct {
	Name string
	Set  func(into *T, value string) error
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
		return "there are none here"
	}
	names := make([]string, len(known))
	for i, p := range known {
		names[i] = p.Name
	}
	return "known here are " + strings.Join(names, ", ")
}

// keyParams are what a request on a key may choose.
type keyParams struct {
	coordinator.Options

	overwrite, monotonic, exact bool
	exclusive, items            bool
	ttl                         time.Duration
	span                        *span // of a read of items
}

// commonParams are known to every request on a key, readParams to those that
// read it, and writeParams to those that change it, of which putParams and
// removeParams know one more each.
var (
	commonParams = []Param[keyParams]{
		{Name: "n", Set: func(p *keyParams, v string) (err error) { p.N, err = ReplicaCount(v); return err }},
		{Name: "r", Set: func(p *keyParams, v string) (err error) { p.R, err = quorum.ParseCount(v); return err }},
		{Name: "w", Set: func(p *keyParams, v string) (err error) { p.W, err = quorum.ParseCount(v); return err }},
		{Name: "sloppy", Set: func(p *keyParams, v string) (err error) { p.Sloppy, err = Bool(v); return err }},
		{Name: "timeout", Set: func(p *keyParams, v string) (err error) { p.Timeout, err = Timeout(v); return err }},
		{Name: "sync", Set: func(p *keyParams, v string) (err error) { p.Durability, err = parseSync(v); return err }},
		{Name: "hedge", Set: func(p *keyParams, v string) (err error) { p.Hedge, err = message.ParseHedge(v); return err }},
	}
	readParams = append(slices.Clip(commonParams), Param[keyParams]{
		Name: "exact", Set: func(p *keyParams, v string) (err error) { p.exact, err = Bool(v); return err },
	}, Param[keyParams]{
		Name: "monotonic", Set: func(p *keyParams, v string) (err error) { p.monotonic, err = Bool(v); return err },
	})
	writeParams = append(slices.Clip(commonParams), Param[keyParams]{
		Name: "overwrite", Set: func(p *keyParams, v string) (err error) { p.overwrite, err = Bool(v); return err },
	}, Param[keyParams]{
		Name: "ttl", Set: func(p *keyParams, v string) (err error) { p.ttl, err = TTL(v); return err },
	})
	putParams = append(slices.Clip(writeParams), Param[keyParams]{
		Name: "exclusive", Set: func(p *keyParams, v string) (err error) { p.exclusive, err = Bool(v); return err },
	})
	removeParams = append(slices.Clip(writeParams), Param[keyParams]{
		Name: "items", Set: func(p *keyParams, v string) (err error) { p.items, err = Bool(v); return err },
	})
)

// parseKeyParams reads the parameters of a request on a key and checks what
// can be checked before the defaults are known.
func parseKeyParams(query []byte, known []Param[keyParams]) (keyParams, error) {
	p, err := Query(query, known)
	if err != nil || p.N == 0 {
		return p, err
	}
	if w := p.W.Of(p.N); w > p.N {
		return p, BadRequest(fmt.Sprintf("w=%d is more than n=%d: raise n, or lower w, to what can be reached", w, p.N))
	}
	if r := p.R.Of(p.N); r > p.N {
		return p, BadRequest(fmt.Sprintf("r=%d is more than n=%d: raise n, or lower r, to what can be reached", r, p.N))
	}
	return p, nil
}

func ReplicaCount(v string) (int, error) {
	n, err := strconv.Atoi(v)
	if err != nil || n < 1 || n > kv.MaxN {
		return 0, fmt.Errorf("%q: use 1 to %d replicas", v, kv.MaxN)
	}
	return n, nil
}

func Bool(v string) (bool, error) {
	switch v {
	case "true":
		return true, nil
	case "false":
		return false, nil
	}
	return false, fmt.Errorf("%q: use true or false", v)
}

func parseSync(v string) (coordinator.Durability, error) {
	sync, err := Bool(v)
	switch {
	case err != nil:
		return coordinator.DurabilityDefault, err
	case sync:
		return coordinator.DurabilitySync, nil
	}
	return coordinator.DurabilityAsync, nil
}

// Timeout reads a duration of Go, or a whole number of milliseconds.
func Timeout(v string) (time.Duration, error) {
	d, err := parseDuration(v, time.Millisecond)
	if err != nil || d < time.Millisecond || d > coordinator.MaxTimeout {
		return 0, fmt.Errorf("%q: use a duration from 1ms to %v, such as 250ms or 2s", v, coordinator.MaxTimeout)
	}
	return d, nil
}

// TTL reads a duration of Go, or a whole number of seconds.
func TTL(v string) (time.Duration, error) {
	d, err := parseDuration(v, time.Second)
	if err != nil || d < coordinator.MinTTL || d > coordinator.MaxTTL {
		return 0, fmt.Errorf("%q: use seconds, or a duration such as 90s or 36h, from %v to 10 years", v, coordinator.MinTTL)
	}
	return d, nil
}

// parseDuration reads a duration of Go, or a whole number of units.
func parseDuration(v string, unit time.Duration) (time.Duration, error) {
	if d, err := time.ParseDuration(v); err == nil {
		return d, nil
	}
	n, err := strconv.ParseUint(v, 10, 32)
	return time.Duration(n) * unit, err
}
