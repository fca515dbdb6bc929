package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
)

// repairService reports the state of the node's repairs, and starts repairs on request. It implements
// [admin.Repairs].
type repairService struct {
	*Node

	mu  sync.Mutex
	run *schema.RepairRun
}

// Repairs returns the node's recovery, hint, anti-entropy and garbage collection state, as served at
// /repairs.
func (m *repairService) Repairs() schema.RepairState {
	m.files.awaitCheck()
	st, repairs := m.Tracker().Stats(), m.RepairStats()
	ex := repairs.AntiEntropy
	out := schema.RepairState{
		Node: m.cfg.Name, ExpiringTokens: m.listExpiringTokens(),
		Sync: schema.SyncState{
			Registered: m.Registered(), Partitions: st.Partitions, CatchingUp: st.OutOfSync, CatchingUpPartitions: m.Tracker().OutOfSyncPartitions(),
			Suspect: st.SuspectLeaves, Pulled: ex.CatchUp.Records,
		},
		Hints: m.hintStates(), Found: ex.KeysDiffer, Healed: ex.KeysRepaired, Reads: repairs.ReadRepair.Repaired,
		Quarantined: repairs.Quarantined, Reap: m.reapState(), Machine: m.describeMachine(),
		WithoutHomes: m.cfg.Redis.BucketsWithoutHomes(m.Buckets()), Copies: m.loss.ReportCopies(), DefaultN: m.cfg.Defaults.N,
		UnstableHomes: m.Coordinator().ListUnstableHomes(), Links: m.reportLinks(), SmallerN: m.ListSmallerN(),
	}
	out.Settings = m.reportSettings()
	var err error
	if out.Backup, err = m.LastBackup(); background.Metadata.Report(m.log, err) != nil {
		m.log.Warn("could not load the time of the last backup", zap.Error(err))
	}
	out.LostFile, out.FailingJobs = m.files.describeLoss(), m.listFailingJobs()
	if r := repairs.Rebuild; r != nil {
		out.Sync.Rebuild = &schema.Rebuild{Copied: r.Copied, Left: r.Left, SecondsLeft: r.TimeLeft.Seconds()}
	}
	if st.OutOfSync > 0 {
		out.Sync.Cause = st.Cause.String()
	}
	if ex.Unmatched > 0 {
		out.Unmatched = time.Since(ex.OldestClean).Seconds()
	} else if !ex.OldestClean.IsZero() {
		age := time.Since(ex.OldestClean).Seconds()
		out.OldestClean = &age
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.run != nil {
		run := *m.run
		out.Run = &run
	}
	return out
}

// AcknowledgeLoss accepts the current contents of partitions that were lost on all replicas, which clears the
// alarm.
func (m *repairService) AcknowledgeLoss() error { return m.loss.AcknowledgeLoss() }

// ConfirmStart lets the node serve requests without waiting for the members to confirm that its disk was not
// rolled back. An operator requests this.
func (m *repairService) ConfirmStart() error {
	if _, member := m.Views().Current().Member(m.ID()); !member {
		return &kv.Error{Code: kv.CodeNotReady, Message: "this node is not a member, so it has no data to serve: see /readyz?verbose"}
	}
	m.Tracker().ConfirmStart()
	return nil
}

// Quarantine returns a page of the records that the node has set aside for an operator's review, for example
// after its disk was rolled back.
func (m *repairService) Quarantine(ctx context.Context, after kv.Slot, limit int) (page []quarantine.Entry, more bool, err error) {
	return m.Core.Quarantine().List(ctx, after, limit)
}

// Restore writes a quarantined record back to the cluster.
func (m *repairService) Restore(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error) {
	return m.Core.Quarantine().Restore(ctx, key, hash)
}

// Discard deletes a record from quarantine.
func (m *repairService) Discard(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error) {
	return m.Core.Quarantine().Discard(ctx, key, hash)
}

func (m *repairService) hintStates() []schema.HintState {
	now := time.Now()
	pending := m.RepairStats().Hints.Backlogs
	out := make([]schema.HintState, 0, len(pending))
	for _, o := range pending {
		h := schema.HintState{
			Node: m.NodeName(o.Target), Dropped: o.Dropped,
			Count: uint64(o.Missed.Count + o.Fallback.Count), Bytes: uint64(o.Missed.Bytes + o.Fallback.Bytes),
		}
		for _, oldest := range []time.Time{o.Missed.Oldest, o.Fallback.Oldest} {
			if !oldest.IsZero() {
				h.Oldest = max(h.Oldest, now.Sub(oldest).Seconds())
			}
		}
		out = append(out, h)
	}
	return out
}

func (m *repairService) reapState() schema.ReapState {
	s := m.ReapStats()
	out := schema.ReapState{Reaped: s.Reaped, Avoidable: s.Avoidable}
	if !s.Oldest.IsZero() {
		out.Waiting = time.Since(s.Oldest).Seconds()
	}
	if !s.BlockedSince.IsZero() {
		out.Blocked = max(0, time.Since(s.BlockedSince).Seconds())
	}
	for _, id := range s.Missing {
		out.Missing = append(out.Missing, m.NodeName(id))
	}
	slices.SortFunc(out.Missing, strings.Compare)
	return out
}

// Repair starts an anti-entropy run over the selected data in the background. It fails if another run is in
// progress.
func (m *repairService) Repair(s admin.RepairScope) error {
	sel, err := m.resolveSelection(s)
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.run != nil && !m.run.Ended {
		return &kv.Error{Code: kv.CodeOverloaded, Message: "a repair is already in progress: wait for it to finish", RetryAfter: time.Second}
	}
	m.run = &schema.RepairRun{Began: time.Now().UTC()}
	m.serving.Go(func() { m.runRepair(m.running, sel) })
	return nil
}

func (m *repairService) resolveSelection(s admin.RepairScope) (antientropy.Selection, error) {
	sel := antientropy.Selection{Bucket: s.Bucket}
	if s.Partition != nil {
		p := uint16(*s.Partition)
		if *s.Partition >= m.Views().Current().Partitions() {
			return sel, &kv.Error{Code: kv.CodeBadRequest, Message: "there is no such partition: see starling status --key"}
		}
		sel.Partition = &p
	}
	if s.Node == "" {
		return sel, nil
	}
	if member, ok := m.Views().Current().MemberByName(s.Node); ok {
		sel.Node = member.ID
		return sel, nil
	}
	return sel, &kv.Error{Code: kv.CodeBadRequest, Message: "no member has that name: see starling status"}
}

// runRepair executes one requested repair and records its progress.
func (m *repairService) runRepair(ctx context.Context, sel antientropy.Selection) {
	before := m.RepairStats().AntiEntropy
	err := m.Core.Repair(ctx, sel, func(p antientropy.Progress) {
		m.updateRun(func(r *schema.RepairRun) { r.Done, r.Total, r.Keys, r.Healed = p.Done, p.Total, p.Differ, p.Repaired })
	})
	after := m.RepairStats().AntiEntropy
	m.updateRun(func(r *schema.RepairRun) {
		r.Ended = true
		r.Bytes = after.ComparedBytes - before.ComparedBytes + after.StreamedBytes - before.StreamedBytes
		if err != nil && !errors.Is(err, antientropy.ErrNothingSelected) {
			r.Error = m.describeError(err)
		}
	})
}

func (m *repairService) updateRun(change func(*schema.RepairRun)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change(m.run)
}

// describeError formats the error of a repair as one line, with member names instead of ids.
func (m *repairService) describeError(err error) string {
	failed, ok := errors.AsType[*antientropy.RepairError](err)
	if !ok {
		return err.Error()
	}
	parts := make([]string, len(failed.Peers))
	for i, p := range failed.Peers {
		parts[i] = fmt.Sprintf("%d partitions not compared with %s: %v", p.Partitions, m.NodeName(p.Peer), p.Err)
	}
	return strings.Join(parts, "; ")
}
