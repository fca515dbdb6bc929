package node

import (
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/node/storage"
)

// judgeEnd lets the node fall if its disk has lost writes that were there: a process
// that is killed loses none, and a power cut those that were not synced.
func (c *Core) judgeEnd() error {
	sameBoot, err := c.ledger.SameBoot()
	if err != nil {
		return err
	}
	return c.store.Recover(func(end storage.End) error {
		if end == storage.EndWhole || end == storage.EndGap && !sameBoot {
			return nil
		}
		c.world.Log.Error("the disk lost what this node had stored last: it does not count for reads until it has that from the others",
			zap.Bool("same_boot", sameBoot))
		return c.ledger.Fall(recovery.CauseUnsynced)
	})
}
