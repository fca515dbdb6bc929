package core

import (
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/coordinator/wholekey"
)

// KeyWriter returns the writer of whole keys. It must be called after Connect.
func (c *Core) KeyWriter() wholekey.Writer {
	tombstones, _ := c.opts.Repairs.Reap.Retention()
	return wholekey.Writer{
		Store: c.coordinator, Clock: c.world.Clock, Procedures: collections.Copier{Coordinator: c.coordinator}, Throttle: &c.throttle,
		KeepsTombstones: tombstones,
	}
}
