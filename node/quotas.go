package node

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/usage"
)

// quotaFailureDelay is the age of the last good measurement at which the node reports why the later ones have failed.
const quotaFailureDelay = 2 * usage.MaxPause

// trackQuotas keeps measuring the buckets that have a quota, until the node stops. Writes consult only the latest result.
func (u usageService) trackQuotas(ctx context.Context) {
	var (
		sums  usage.QuotaSums
		table uint64
		pause time.Duration
		last  time.Time // when the last measurement ended
		// isSettled says that the last measurement found no change. The next one can then wait for a write.
		isSettled bool
	)
	for succeeded := time.Now(); deadline.Sleep(ctx, usage.MinPause) == nil; {
		t := u.Buckets()
		if t.Digest() != table {
			table, pause = t.Digest(), 0
		} else if waited := time.Since(last); waited < pause || (waited < usage.IdlePause && isSettled && !u.TakeQuotaDemand()) {
			continue
		}
		before := u.QuotaUsage()
		quotas := usage.ListQuotas(t)
		err := u.measureQuotas(quotas, &sums) //nolint:contextcheck // a write of metadata always finishes
		if err != nil {
			u.log.Debug("could not measure the buckets that have a quota; retrying", zap.Error(err))
			if pause = 0; time.Since(succeeded) > quotaFailureDelay {
				u.quotaFailure.Store(new(err.Error()))
			}
		} else {
			succeeded = time.Now()
			u.quotaFailure.Store(nil)
		}
		pause = usage.ChoosePause(quotas, u.QuotaUsage(), len(u.Views().Current().Members()), pause)
		last, isSettled = time.Now(), err == nil && maps.Equal(before, u.QuotaUsage())
	}
}

var errUsageGaps = errors.New("too few members could count their keys")

// measureQuotas updates the sizes by which this node enforces quotas. Data that no member could count is not taken as deleted.
func (u usageService) measureQuotas(quotas map[string]uint64, sums *usage.QuotaSums) error {
	if len(quotas) == 0 {
		return u.SetQuotaUsage(nil)
	}
	m, err := u.measureMembers(u.running, true)
	if err != nil {
		return err
	}
	previous := make(map[string]uint64, len(quotas))
	for name := range quotas {
		previous[name] = u.QuotaUsage()[name]
	}
	sizes, ok := sums.Update(m.layout, m.asked, m.reports, u.countReplicas, previous)
	if m.isStarting {
		usage.RestoreUncounted(sizes, previous, m.reports)
	}
	if !ok || len(m.reports) < len(m.asked) {
		err = errUsageGaps
	}
	return errors.Join(err, u.SetQuotaUsage(sizes))
}

// listQuotas returns the state of each bucket that has a quota, sorted by name.
func (n *Node) listQuotas() []schema.QuotaState {
	suspended := ""
	if why := n.quotaFailure.Load(); why != nil {
		suspended = *why
	}
	quotas := usage.ListQuotas(n.Buckets())
	all := make([]schema.QuotaState, 0, len(quotas))
	for _, name := range slices.Sorted(maps.Keys(quotas)) {
		all = append(all, schema.QuotaState{Bucket: name, Quota: quotas[name], Used: n.QuotaUsage()[name], Suspended: suspended})
	}
	return all
}

func (c collector) collectQuotas(emit emitter) {
	for _, q := range c.listQuotas() {
		emit.addGauge("bucket_quota_bytes", "The bucket's quota.", float64(q.Quota), "bucket", q.Bucket)
		emit.addGauge("bucket_used_bytes", "Size of the bucket in the whole cluster, by which this node enforces the quota.",
			float64(q.Used), "bucket", q.Bucket)
	}
}
