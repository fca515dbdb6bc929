package core

import (
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/redis"
)

// KeyWriter returns the writer of whole keys. It must be called after Connect.
func (c *Core) KeyWriter() wholekey.Writer {
	tombstones, _ := c.opts.Repairs.Reap.Retention()
	return wholekey.Writer{
		Store: c.coordinator, Clock: c.world.Clock, Procedures: redis.Copier{Procedures: c.coordinator}, Throttle: &c.throttle,
		KeepsTombstones: tombstones,
	}
}
