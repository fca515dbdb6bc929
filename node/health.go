package node

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/internal/health"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// Checks runs the health checks that /readyz reports.
func (i inspector) Checks() []schema.Check {
	joined, why := i.gossip.Ready()
	unreached := i.inbound.CurrentProblem()
	stats := i.Store().Stats()
	members := i.countMembers(i.gossip.Alive)
	// The order of these two calls matters. A starting node detects a rolled-back disk before the members
	// admit it. So if IsAdmitted returns true, the statistics read afterward include any rollback.
	admitted, ledger := i.IsAdmitted() && i.agreement.HasCompared(), i.Tracker().Stats()
	unsynced := i.explainUnsynced(ledger, members)
	certificate, good := i.certificate.State()
	secrets := i.Secrets()
	access, stale := i.describeAccess()
	clocks := core.DescribeClockOffsets(i.ClockOffsets())
	return append([]schema.Check{
		{Name: "layout", OK: joined, Detail: why},
		{Name: "standing", OK: admitted, Detail: describeAdmission(admitted, ledger)},
		{
			Name: "storage", OK: stats.State == storage.StateOK, OnlyFull: stats.State == storage.StateFull,
			Detail: cmp.Or(i.files.describeLoss(), fmt.Sprintf("%v, %d bytes free", stats.State, stats.Free)),
		},
		members.toCheck(i.cfg.Defaults),
		{Name: "reached", OK: unreached == "", Detail: unreached},
		// The remaining checks only warn. The node can still serve clients, so it should stay in the load
		// balancer.
		{Name: "secret", OK: true, Detail: secrets.Problem, Warning: secrets.Problem != ""},
		{Name: "certificate", OK: true, Detail: certificate, Warning: !good},
		{Name: "access", OK: true, Detail: access, Warning: stale},
		// A wrong system clock is only a warning, because the node follows the clocks of the other members.
		{Name: "clocks", OK: true, Detail: clocks, Warning: clocks != ""},
		{Name: schema.CheckSynced, OK: true, Detail: unsynced, Warning: unsynced != ""},
	}, i.redisChecks()...)
}

// memberCount holds the number of members and of live members, in the whole cluster and in this node's zone.
// The zone counts are zero if the node has no zone.
type memberCount struct{ all, alive, zone, zoneAlive int }

func (n *Node) countMembers(isAlive func(kv.NodeID) bool) (c memberCount) {
	newest := n.Views().Current().Newest()
	if newest == nil {
		return c
	}
	self, _ := newest.Member(n.ID())
	for _, m := range newest.Members() {
		if m.IsPlaceholder() {
			continue
		}
		alive := 0
		if m.ID == n.ID() || isAlive(m.ID) {
			alive = 1
		}
		c.all, c.alive = c.all+1, c.alive+alive
		if self.Zone != "" && m.Zone == self.Zone {
			c.zone, c.zoneAlive = c.zone+1, c.zoneAlive+alive
		}
	}
	return c
}

// toCheck returns the health check "members", which passes if a majority of the members is alive. Without
// that majority, it passes with a warning if a majority of the node's own zone is alive and one of these
// holds:
//
//   - Requests use local_quorum by default.
//   - Exactly half of the cluster is alive. Neither side of such a split has a majority, so a load balancer
//     has no better choice.
func (c memberCount) toCheck(defaults coordinator.Defaults) schema.Check {
	check := schema.Check{Name: "members", OK: 2*c.alive > c.all, Detail: fmt.Sprintf("%d of %d seem alive", c.alive, c.all)}
	local := defaults.R == coordinator.LocalQuorum || defaults.W == coordinator.LocalQuorum
	if !check.OK && 2*c.zoneAlive > c.zone && (local || 2*c.alive == c.all) {
		check.OK, check.Warning = true, true
		check.Detail += fmt.Sprintf(", and %d of %d in this zone: local_quorum works, but other quorums may fail", c.zoneAlive, c.zone)
	}
	return check
}

// explainUnsynced returns why this node lacks data that the cluster expects it to hold, or "" if it has that
// data. The failure of other nodes does not count as a reason. Otherwise an outage would take the surviving
// nodes out of the load balancer.
func (n *Node) explainUnsynced(ledger recovery.Stats, members memberCount) string {
	// A node that replaces a lost member goes through three states: waiting for the replacement to begin,
	// copying data, and catching up. Check them in that order. A node that advances during this call is then
	// still found in a later state.
	if m, shared := n.findNamesake(); shared && !n.isMemberOrJoining() && (!n.Options().JoinManual || !n.gossip.Alive(m.ID)) {
		return "waiting to replace the member of the same name"
	}
	lacksNode := func(l *ring.Layout) bool { _, is := l.Member(n.ID()); return !is }
	if n.isMemberOrJoining() && slices.ContainsFunc(n.Views().Current().Roots(), lacksNode) {
		return "copying its share of the data: starling cluster shows the progress"
	}
	// A node that is catching up normally counts as lacking its data. The exception is a node that lost at
	// most its last unsynced writes, while some member is down. After a power failure, every node may be in
	// that state, and none could finish catching up until the member returns.
	if ledger.OutOfSync > 0 && (ledger.Cause != recovery.CauseUnsynced || members.alive == members.all) {
		return fmt.Sprintf("catching up in %d of %d partitions", ledger.OutOfSync, ledger.Partitions)
	}
	return ""
}

// describeAdmission explains why the node does not accept requests or does not count toward read quorums. It
// returns "" if it does both.
func describeAdmission(admitted bool, st recovery.Stats) string {
	switch {
	case st.QuarantinePending:
		return "the disk was rolled back: moving its records to quarantine"
	case !admitted:
		return "waiting for enough members to confirm this start"
	case st.OutOfSync > 0:
		return fmt.Sprintf("reads do not count this node in %d partitions yet: %v", st.OutOfSync, st.Cause)
	}
	return ""
}

// failedChecks returns a description of each health check that fails.
func (i inspector) failedChecks() (all []string) {
	for _, check := range i.Checks() {
		if !check.OK {
			all = append(all, check.Name+": "+check.Detail)
		}
	}
	return all
}

// Pending returns the reasons why the node cannot serve requests yet or lacks its own data. The result is
// empty exactly when /readyz?synced responds with 200.
func (n *Node) Pending() (reasons []string) {
	if n.isStandby() {
		return n.standby.Pending()
	}
	for _, check := range (inspector{n}).Checks() {
		if !check.OK || check.Name == schema.CheckSynced && check.Warning {
			reasons = append(reasons, check.Name+": "+check.Detail)
		}
	}
	return reasons
}

// Ready returns a channel that is closed when the node first becomes ready for requests.
func (n *Node) Ready() <-chan struct{} { return n.ready }

// readyPollInterval is how often a starting node runs its health checks to see whether it is ready.
const readyPollInterval = 100 * time.Millisecond

// awaitReady waits until all health checks pass, then closes the ready channel and logs that the node is
// ready.
func (i inspector) awaitReady(ctx context.Context) {
	for slices.ContainsFunc(i.Checks(), func(c schema.Check) bool { return !c.OK }) {
		if deadline.Sleep(ctx, readyPollInterval) != nil {
			return
		}
	}
	close(i.ready)
	id, _ := i.Views().Cluster()
	i.log.Info(i.readyMessage()+id.String(), zap.Int("members", len(i.Views().Current().Newest().Members())),
		zap.String("client", i.ClientURL()), zap.String("admin", i.AdminURL()))
	i.logRemoteAccess()
}

// readyMessage returns the log message for a node that has become ready. The caller appends the cluster id.
func (n *Node) readyMessage() string {
	_, member := n.Views().Current().Member(n.ID())
	switch {
	case member:
		return "ready, member of cluster "
	case n.sharesName && n.Options().JoinManual:
		return "ready, will replace the member of the same name on an operator's request: cluster "
	case n.sharesName:
		return "ready, will replace the member of the same name once it is down: cluster "
	case n.Options().JoinManual:
		return "ready, will join on an operator's request: cluster "
	}
	return "ready, will join once all members are up: cluster "
}

func (n *Node) openLossDetector() (err error) {
	n.loss, err = health.OpenLossDetector(healthAdapter{n}, metadataJournal{n.Core, core.MetadataCopies}, n.cfg.Defaults.N, n.log)
	if err == nil {
		n.OnMerged(n.loss.NoteMerged)
		n.onClose(func() error { n.loss.TrySave(); return nil })
	}
	return err
}

// metadataJournal is one metadata entry of the store. It implements [membership.Journal].
type metadataJournal struct {
	core *core.Core
	name string
}

func (j metadataJournal) Load() ([]byte, error) { return j.core.Store().GetMeta(j.name) }

func (j metadataJournal) Update(fn func(old []byte) ([]byte, error)) error {
	return j.core.UpdateMetadata(j.name, fn)
}

// healthAdapter implements [health.AgreementNode] and [health.LossNode].
type healthAdapter struct{ *Node }

func (a healthAdapter) Gossip() *membership.Gossip { return a.gossip }

func (a healthAdapter) Transport() *transport.TCP { return a.tcp }

func (a healthAdapter) FetchRepairState(ctx context.Context, id kv.NodeID) (*schema.RepairState, error) {
	state := new(schema.RepairState)
	if err := a.callAdminAPI(ctx, id, http.MethodGet, "/repairs", state); err != nil {
		return nil, err
	}
	return state, nil
}

func (a healthAdapter) FetchRepairStates(ctx context.Context, timeout time.Duration) []core.Reply[*schema.RepairState] {
	return core.CallOthers(ctx, a.Core, timeout, a.FetchRepairState)
}
