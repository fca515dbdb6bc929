package node

import (
	"encoding/binary"
	"fmt"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
)

// restoreState says when this node last heard of a backup that is being restored, in milliseconds
// since 1970; 0 if none is. The store keeps it: a node may start again meanwhile.
type restoreState struct{ heard atomic.Int64 }

const (
	// restoreLasts is how long a restore counts as under way after the last word of it. One that
	// was interrupted may go on within that time.
	restoreLasts = 24 * time.Hour
	restoreNoted = time.Minute // is how often at most that word is stored
)

// underWay reports whether a backup is being restored. The clock may have been set since.
func (r *restoreState) underWay(now time.Time) bool {
	heard := r.heard.Load()
	return heard != 0 && now.Sub(time.UnixMilli(heard)).Abs() < restoreLasts
}

func (c *Core) openRestore() error {
	fact, err := c.store.GetMeta(factRestore)
	if err != nil {
		return fmt.Errorf("load when a backup was restored: %w", err)
	}
	heard, _ := binary.Uvarint(fact) // 0 if there is none
	c.recovery.heard.Store(int64(heard))
	return nil
}

// Restoring implements [api.Backups].
func (b backups) Restoring(over bool) error {
	now, was := b.world.Now(), b.recovery.underWay(b.world.Now())
	heard := now.UnixMilli()
	if over {
		heard = 0
	}
	if over && !was || !over && was && now.Sub(time.UnixMilli(b.recovery.heard.Load())).Abs() < restoreNoted {
		return nil
	}
	b.recovery.heard.Store(heard)
	switch {
	case over:
		b.world.Log.Info("the restore of a backup is over: deletes and expired values are removed for good again")
	case !was:
		b.world.Log.Info("a backup is being restored: until that is over no deletes and expired values are removed for good",
			zap.Duration("at_most", restoreLasts))
	}
	return b.facts().change(factRestore, func([]byte) ([]byte, error) { return binary.AppendUvarint(nil, uint64(heard)), nil })
}
