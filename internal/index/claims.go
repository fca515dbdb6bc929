package index

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// A key holds a value of a unique index while one of its visible documents has it. A step claims the value if it makes a key hold it
// for longer than before. Only a claim can create a duplicate, so only a claim must be compared with the other keys of the group.
//
// A later expiry counts as a claim too, because clocks differ:
//
//  1. Key A expires at noon. Just after noon, the home gives its value to key B.
//  2. Another node becomes the home. By its clock, A has not expired yet.
//  3. That home removes the expiry of A, and both keys have the value forever.

// KeyChange holds the visible values of one key before and after a step.
type KeyChange struct {
	Name          string
	Before, After []kv.Version
}

// isUntouched reports whether the key keeps the same values, and none of them expires later.
func (c *KeyChange) isUntouched() bool {
	return slices.EqualFunc(c.Before, c.After, func(before, after kv.Version) bool {
		return before.Dot == after.Dot && findEnd(&after) <= findEnd(&before)
	})
}

func findEnd(v *kv.Version) int64 { return cmp.Or(v.Value.Expires, math.MaxInt64) }

// Extractor returns the indexed values of the document v, which belongs to the key with the given name.
type Extractor func(name string, v *kv.Version) []Value

// Claims is the effect of one step on a unique index. All keys of the step belong to one group.
type Claims struct {
	index    *Definition
	claimers map[Value]string
	// rewritten has the keys that the step changes, and holders lists those that hold each value after it.
	rewritten map[string]bool
	holders   map[Value][]string
}

// FindClaims returns the claims of a step that makes the given changes.
func (d *Definition) FindClaims(changes []KeyChange, extract Extractor) Claims {
	c := Claims{index: d, claimers: map[Value]string{}, rewritten: map[string]bool{}, holders: map[Value][]string{}}
	for i := range changes {
		change := &changes[i]
		if change.isUntouched() {
			continue
		}
		c.rewritten[change.Name] = true
		after := findEnds(change.Name, change.After, extract)
		if len(after) == 0 {
			continue
		}
		before := findEnds(change.Name, change.Before, extract)
		for v, end := range after {
			if c.holders[v] = append(c.holders[v], change.Name); end > before[v] {
				c.claimers[v] = change.Name
			}
		}
	}
	return c
}

// findEnds returns until when a key with the given documents holds each of their values.
func findEnds(name string, documents []kv.Version, extract Extractor) map[Value]int64 {
	ends := make(map[Value]int64)
	for i := range documents {
		for _, v := range extract(name, &documents[i]) {
			ends[v] = max(ends[v], findEnd(&documents[i]))
		}
	}
	return ends
}

// Values returns the claimed values in order.
func (c *Claims) Values() []Value { return slices.Sorted(maps.Keys(c.claimers)) }

// Check returns an error with the code [kv.CodeTaken] if two keys would hold the claimed value v after the step. stored lists the keys
// that hold it before the step. The error does not name the other key, which the client's token may not cover.
func (c *Claims) Check(v Value, stored []string) error {
	if len(c.holders[v]) == 1 && !slices.ContainsFunc(stored, func(name string) bool { return !c.rewritten[name] }) {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeTaken, Outcome: kv.NotApplied,
		Message: fmt.Sprintf("%v would have the same value at %s as another key of its group, which the unique index %s forbids: "+
			"choose another value", kv.Key{Bucket: c.index.Bucket, Name: c.claimers[v]}, c.index.Pointer, c.index.Name),
	}
}

// Stage says how far the creation of a unique index has come. It only increases.
type Stage uint8

// The stages. Their numbers are stored on disk.
const (
	Building Stage = 0 // the replicas are building their entries, and writes are not checked
	Enforced Stage = 1 // homes refuse new duplicates, but older ones may exist
	Verified Stage = 2 // all homes refuse duplicates, and none exist
)
