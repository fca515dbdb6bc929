package core

import (
	"encoding/json"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/kv"
)

// quotaUsage holds the measured sizes of the buckets that have a quota.
type quotaUsage struct {
	bytes atomic.Pointer[map[string]uint64] // by bucket; the map is never modified
	// storedFull names the buckets that had reached their quotas when the sizes were last stored.
	storedFull []string
	isNeeded   atomic.Bool // see [Core.TakeQuotaDemand]
}

// QuotaUsage returns the latest sizes of the buckets that have a quota. The caller must not modify the map.
func (c *Core) QuotaUsage() map[string]uint64 { return *c.quotaUsage.bytes.Load() }

// TakeQuotaDemand reports whether this node has checked or stored a write to a bucket with a quota since the last call.
func (c *Core) TakeQuotaDemand() bool { return c.quotaUsage.isNeeded.Swap(false) }

// noteQuotaDemand records a write to a bucket for TakeQuotaDemand. It reports whether the bucket's size is being measured.
func (c *Core) noteQuotaDemand(name string) bool {
	sizes := c.quotaUsage.bytes.Load()
	if sizes == nil { // the store can commit before the sizes are loaded
		return false
	}
	_, isMeasured := (*sizes)[name]
	if isMeasured && !c.quotaUsage.isNeeded.Load() {
		c.quotaUsage.isNeeded.Store(true)
	}
	return isMeasured
}

// SetQuotaUsage replaces the sizes by which this node enforces quotas. It stores them whenever a bucket has crossed its quota,
// so that a restart does not lift the quota until the next measurement. Calls must not overlap.
func (c *Core) SetQuotaUsage(sizes map[string]uint64) error {
	c.quotaUsage.bytes.Store(&sizes)
	full := c.listFullBuckets()
	if slices.Equal(full, c.quotaUsage.storedFull) {
		return nil
	}
	stored := make(map[string]uint64, len(full))
	for _, name := range full {
		stored[name] = sizes[name]
	}
	err := c.UpdateMetadata(metadataQuotaUsage, func([]byte) ([]byte, error) { return json.Marshal(stored) })
	if err == nil {
		c.quotaUsage.storedFull = full
	}
	return err
}

func (c *Core) listFullBuckets() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c.QuotaUsage())), func(name string) bool { return !c.hasReachedQuota(name, 1) })
}

// loadQuotaUsage reads the stored sizes. Unreadable ones do not stop the node, which soon measures them again.
func (c *Core) loadQuotaUsage() {
	var sizes map[string]uint64
	stored, err := c.store.GetMeta(metadataQuotaUsage)
	if err == nil && len(stored) > 0 {
		err = json.Unmarshal(stored, &sizes)
	}
	if err != nil {
		c.world.Log.Warn("could not read which buckets have reached their quotas; measuring them again", zap.Error(err))
	}
	c.quotaUsage.bytes.Store(&sizes)
	c.quotaUsage.storedFull = slices.Sorted(maps.Keys(sizes))
}

func (c *Core) hasReachedQuota(name string, multiple uint64) bool {
	used := c.QuotaUsage()[name]
	if used == 0 {
		return false
	}
	e, _ := c.Buckets().Get(name)
	return e.Quota != 0 && used/multiple >= e.Quota
}

// spaceChecker tells the coordinator whether data may grow.
type spaceChecker struct{ core *Core }

// CheckDisk returns an error if this node's free disk space is below its reserve.
func (s spaceChecker) CheckDisk() error { return s.core.replica.CheckDisk() }

// CheckQuota returns an error if a bucket has reached the given multiple of its quota.
func (s spaceChecker) CheckQuota(name string, multiple uint64) error {
	if !s.core.noteQuotaDemand(name) || !s.core.hasReachedQuota(name, multiple) {
		return nil
	}
	e, _ := s.core.Buckets().Get(name)
	used := s.core.QuotaUsage()[name]
	return &kv.Error{
		Code: kv.CodeOverQuota, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "bucket " + name + " has reached its quota, with " + humanize.IBytes(used) + " of " + humanize.IBytes(e.Quota) +
			": delete data, or raise the quota with " + shell.Command("starling bucket set %s --quota SIZE", name),
	}
}
