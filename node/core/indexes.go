package core

import "github.com/starling-kv/starling/internal/index"

// listIndexes implements [storage.Options.Indexes].
func (c *Core) listIndexes() (all []index.Definition, isKnown bool) {
	if !c.hasBuckets.Load() {
		return nil, false
	}
	return c.Buckets().Indexes(), true
}
