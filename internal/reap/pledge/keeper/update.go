package keeper

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/ring"
)

// updater adapts this node's pledge to the layouts, the buckets and the records that the node holds. One goroutine
// uses it.
type updater struct {
	cfg    *Config
	keeper *Keeper

	informed map[kv.NodeID]pledge.Version // the latest pledge of this node that each member has received
	schedule syncer.Schedule
	// unowned caches, by n, the partitions in which this node is not among the first n owners of the view with this digest.
	unowned map[int]pledge.Set
	view    uint64
	// occupied holds the records that the last scan found, and that are not looked for again before rescanAt.
	occupied pledge.Scope
	rescanAt time.Time
}

const (
	// pledgeDelay lets related events share one update, and keeps the update from racing with the work that woke it.
	pledgeDelay = 3 * time.Millisecond
	// rescanFactor is the ratio of the pause between two scans for leftover records to the duration of one.
	rescanFactor = 100
	// checkpointTimeout outlasts a relay that hangs. It is not a multiple of the polling interval, because the simulation
	// cannot replay simultaneous timers.
	checkpointTimeout = 3005 * time.Millisecond
)

// Run keeps this node's pledge up to date until ctx is done. It does the same work whichever event wakes it.
func (k *Keeper) Run(ctx context.Context) {
	u := &updater{cfg: &k.cfg, keeper: k, informed: make(map[kv.NodeID]pledge.Version), schedule: syncer.Schedule{Last: k.cfg.Self}}
	retry := deadline.Backoff{Initial: 50 * time.Millisecond, Max: 2 * syncer.PollInterval}
	for failures := 0; deadline.Sleep(ctx, pledgeDelay) == nil; {
		select {
		case <-k.wakeup:
			failures = 0
		default:
		}
		pause := syncer.PollInterval
		if err := u.updatePledge(ctx); background.Reaping.ReportFor(k.cfg.Log, "pledge", err) != nil {
			k.cfg.Log.Debug("could not update this node's pledge for garbage collection; retrying", zap.Error(err))
			failures++
			pause = retry.Delay(failures)
		} else {
			failures = 0
		}
		select {
		case <-k.wakeup:
			failures = 0
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

var (
	errNotAdmitted = errors.New("the node has not been admitted yet")
	errNotReleased = errors.New("too few replicas of some partitions have stored the pledge")
)

func (u *updater) updatePledge(ctx context.Context) error {
	c, table := u.cfg, u.keeper.table
	v := c.Node.PendingView()
	wanted := u.findWanted(v)
	if _, isMember := v.Member(c.Self); !isMember || len(wanted) == 0 {
		return nil
	}
	if !c.Node.Registered() {
		return errNotAdmitted
	}
	kept := wanted.Within(table.Current().Get(c.Self).Excluded).Within(u.keeper.state.Load().Refused)
	if err := u.publishPledge(kept); err != nil {
		return err
	}
	// Writes may be waiting for the withdrawal, so it goes first.
	err := errors.Join(u.withdrawPledge(ctx, v), u.extendPledge(ctx, v, kept, wanted))
	return errors.Join(err, u.spreadPledges(ctx, v))
}

// findWanted returns the records that this node has no reason to store. It names every bucket that has or should have pledges.
func (u *updater) findWanted(v ring.View) pledge.Scope {
	c, refused := u.cfg, u.keeper.state.Load().Refused
	wanted := u.keeper.table.Current().SelectNamed("").Plus(refused.Minus(refused))
	mayBegin := len(v.Members()) > pledge.Anchors
	demands := u.keeper.listDemands()
	for name, e := range c.Node.Buckets().All() {
		if _, isNamed := wanted[name]; (e.HasHomes || e.ReplicasOnly) && (isNamed || mayBegin) {
			wanted[name] = u.findUnowned(v, slices.Max(append(e.Factors.All(), e.NOrDefault(c.DefaultN), demands[name].n, pledge.Anchors)))
		}
	}
	return wanted
}

func (u *updater) findUnowned(v ring.View, n int) pledge.Set {
	if u.unowned == nil || u.view != v.Digest() {
		u.unowned, u.view = make(map[int]pledge.Set), v.Digest()
	}
	if _, known := u.unowned[n]; !known {
		u.unowned[n] = pledge.SelectPartitions(v.Partitions(), func(p uint16) bool { return !v.Owns(u.cfg.Self, ring.Partition(p), n) })
	}
	return u.unowned[n]
}

// publishPledge stores a new pledge if the current one differs. A withdrawal also needs one that dates from this start: a
// lost disk may have held later pledges, and may have confirmed a round that is still running.
func (u *updater) publishPledge(excluded pledge.Scope) error {
	own, start := u.keeper.table.Durable().Get(u.cfg.Self), u.cfg.Ledger.Start().Number
	withdraws := !u.keeper.state.Load().Refused.Minus(excluded).IsEmpty()
	isLatest := own.Version == u.keeper.table.Current().Get(u.cfg.Self).Version // a failed write can leave a later pledge in memory
	if isLatest && maps.Equal(own.Excluded, excluded) && (!withdraws || own.Version.IsPublishedSince(start)) {
		return nil
	}
	return u.keeper.table.Change(func(t pledge.Table) (pledge.Table, error) { return t.Put(u.cfg.Self, start, excluded), nil })
}

// withdrawPledge tries to accept the refused records that the current pledge does not exclude.
func (u *updater) withdrawPledge(ctx context.Context, v ring.View) error {
	c, began := u.cfg, u.keeper.state.Load()
	own := u.keeper.table.Durable().Get(c.Self)
	w := pledge.Withdrawal{
		Self: c.Self, Scope: began.Refused.Minus(own.Excluded), Version: own.Version, View: v.Digest(), Members: broadcast.MemberIDs(v),
		Anchors: func(p uint16) [][]kv.NodeID { return v.OwnersByLayout(ring.Partition(p), pledge.Anchors) },
	}
	if w.Scope.IsEmpty() {
		return nil
	}
	if !own.Version.IsPublishedSince(c.Ledger.Start().Number) {
		return errStateChanged
	}
	reports, err := u.collectReports(ctx, w)
	if err != nil {
		return err
	}
	released := pledge.FindReleased(w, reports)
	if !released.IsEmpty() {
		if err := u.keeper.acceptRecords(ctx, released, began); err != nil {
			return err
		}
		c.OnRelease()
	}
	if !w.Scope.Minus(released).IsEmpty() {
		return errNotReleased
	}
	return nil
}

// collectReports sends the pledge to all live members, and stores the highest reap numbers in their reports.
func (u *updater) collectReports(ctx context.Context, w pledge.Withdrawal) (map[kv.NodeID]pledge.Report, error) {
	reports, numbers, reserved := make(map[kv.NodeID]pledge.Report), make(map[uint16]uint64), make(map[uint16]uint64)
	partitions := w.Scope.Partitions()
	for _, r := range broadcast.CallOthers(ctx, u.cfg.Node, syncer.Timeout, func(ctx context.Context, id kv.NodeID) (pledge.Report, error) {
		return u.keeper.fetchReport(ctx, id, partitions)
	}) {
		if r.Err != nil || !slices.Contains(w.Members, r.From.ID) {
			continue
		}
		reports[r.From.ID], u.informed[r.From.ID] = r.Value, r.Value.Stored
		for p := range partitions.All() {
			numbers[p], reserved[p] = max(numbers[p], r.Value.Numbers[p]), max(reserved[p], r.Value.Reserved[p])
		}
	}
	return reports, u.keeper.replica.LearnReapNumbers(ctx, numbers, reserved)
}

// extendPledge adds the wanted records of which this node holds no copy to those that it has excluded.
func (u *updater) extendPledge(ctx context.Context, v ring.View, excluded, wanted pledge.Scope) error {
	begun := time.Now()
	if !begun.Before(u.rescanAt) {
		u.occupied = nil
	}
	added := u.keeper.table.Durable().KeepNamedByAll(wanted.Minus(excluded).Minus(u.occupied), broadcast.MemberIDs(v))
	if added.IsEmpty() || !recovery.HasStartQuorum(v, u.cfg.Self, u.cfg.Node.Alive) {
		return nil
	}
	// The first scan keeps the node from refusing updates of the records that it holds. Only the second one proves anything.
	vacant := u.findVacant(ctx, added)
	u.occupied, u.rescanAt = u.occupied.Plus(added.Minus(vacant)), time.Now().Add(rescanFactor*time.Since(begun))
	if vacant.IsEmpty() {
		return nil
	}
	err := u.keeper.changeState(func(s *pledge.State) error {
		s.Refused = s.Refused.Plus(vacant)
		return nil
	})
	if err != nil {
		return err
	}
	extended := excluded.Plus(u.findVacant(ctx, vacant))
	// Rounds may rely on the pledge for months. A disk that went back by only seconds would break it unnoticed.
	ctx, cancel := context.WithTimeout(ctx, deadline.AddDistance(checkpointTimeout, u.cfg.Node.RoundTripAcross()))
	defer cancel()
	if err := u.cfg.Ledger.AwaitCheckpoint(ctx); err != nil {
		return err
	}
	return u.publishPledge(extended)
}

var errNoneVacant = errors.New("the partition has records of all the buckets")

// findVacant returns the part of the scope in which the store has no record. A partition that cannot be read is not vacant.
func (u *updater) findVacant(ctx context.Context, s pledge.Scope) pledge.Scope {
	if u.cfg.HasHiddenRecords() {
		return nil
	}
	unseen := make(map[uint16]map[string]bool)
	for p := range s.Partitions().All() {
		buckets := make(map[string]bool)
		for name, set := range s {
			if set.Has(p) {
				buckets[name] = true
			}
		}
		err := u.scanCopies(p, func(key kv.Key, _ kv.Record, _ uint64) error {
			if delete(buckets, key.Bucket); len(buckets) == 0 {
				return errNoneVacant
			}
			return ctx.Err()
		})
		if err == nil {
			unseen[p] = buckets
		}
	}
	vacant := make(pledge.Scope)
	for name, set := range s {
		vacant[name] = set.Filter(func(p uint16) bool { return unseen[p][name] })
	}
	return vacant
}

// scanCopies visits this node's own records of a partition, its fallback copies and its quarantined records.
func (u *updater) scanCopies(partition uint16, visit func(kv.Key, kv.Record, uint64) error) error {
	store := u.cfg.Store
	if err := store.ScanOutlines(partition, 0, merkle.Leaves-1, visit); err != nil {
		return err
	}
	for _, target := range store.FallbackTargets() {
		if err := store.ScanFallback(target, partition, kv.Key{}, visit); err != nil {
			return err
		}
	}
	return store.ScanQuarantine(partition, func(key kv.Key, r kv.Record) error { return visit(key, r, 0) })
}

// spreadPledges sends this node's pledge to the live members that lack it. Every few seconds it also copies one member's
// pledges and reap numbers, in case this node was unreachable when they were sent.
func (u *updater) spreadPledges(ctx context.Context, v ring.View) error {
	c := u.cfg
	version := u.keeper.table.Durable().Get(c.Self).Version
	others := slices.DeleteFunc(slices.Clone(v.Members()), func(m ring.Member) bool { return m.ID == c.Self })
	lacking := slices.DeleteFunc(slices.Clone(others), func(m ring.Member) bool {
		return u.informed[m.ID] == version || !c.Node.Alive(m.ID)
	})
	for _, r := range broadcast.CallMembers(lacking, func(id kv.NodeID) (struct{}, error) {
		ctx, cancel := c.Node.WithTimeoutFor(ctx, id, syncer.Timeout)
		defer cancel()
		return struct{}{}, u.keeper.newSyncer().SyncWith(ctx, id)
	}) {
		if r.Err == nil {
			u.informed[r.From.ID] = version
		}
	}
	m, due := u.schedule.NextPeer(others, c.Node.Alive, time.Now())
	if !due || !c.Node.Alive(m.ID) {
		return nil
	}
	ctx, cancel := c.Node.WithTimeoutFor(ctx, m.ID, syncer.Timeout)
	defer cancel()
	return u.keeper.copyNumbers(ctx, m.ID, u.keeper.selectAllPartitions())
}
