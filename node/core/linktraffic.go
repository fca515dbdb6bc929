package core

import (
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
)

// LinkStatus describes this node's part in each link, sorted by bucket.
func (c *Core) LinkStatus() []link.Status { return nil }

// ReleasedPosition returns the sequence number up to which garbage collection may remove this node's records of a linked
// bucket. It is the minimum over the bucket's links, and 0 until each of them has released a position. It does not block.
func (c *Core) ReleasedPosition(string, uint16) kv.Moment { return 0 }
