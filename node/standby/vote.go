package standby

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// This file holds the decisions of a promotion, which does one round of Paxos on a restore point. It does no I/O.

// ballot numbers an attempt to promote.
type ballot struct {
	Round uint64    `json:"round"`
	Node  kv.NodeID `json:"node,omitzero"`
}

func (b ballot) compare(o ballot) int {
	return cmp.Or(cmp.Compare(b.Round, o.Round), cmp.Compare(b.Node, o.Node))
}

// vote is a node's durable part in a promotion.
type vote struct {
	Promised ballot `json:"promised,omitzero"`
	Accepted ballot `json:"accepted,omitzero"`
	Point    *Point `json:"point,omitempty"`
	// IsDecided means that a majority has accepted Point.
	IsDecided bool `json:"decided,omitempty"`
	// Repository is set once the node has ended its time as a standby. HasData says whether it then held Point.
	Repository string `json:"repository,omitempty"`
	HasData    bool   `json:"has_data,omitempty"`
	// HasOnlyFullN is the result of [mirror.hasOnlyFullN] for Point, if HasData is set.
	HasOnlyFullN bool `json:"only_full_n,omitempty"`
	// SmallN is the result of [mirror.collectSmallN] for Point, if HasData is set.
	SmallN bucket.Factors `json:"small_n,omitempty"`
	// Ranks holds, if HasData is set, the node's position among the replicas of each partition at the promotion. It is 1 if the
	// node had all records of the partition, and 0 if it was not a replica. Release 0.6 omits it.
	Ranks []uint8 `json:"ranks,omitempty"`
}

func (v vote) isFinished() bool { return v.Repository != "" }

// The kinds of requests. Any other kind only asks for a report.
const (
	kindSearch  = "search" // load the latest restore point of any chain
	kindPrepare = "prepare"
	kindAccept  = "accept"
	kindDecide  = "decide"
)

type request struct {
	Kind   string `json:"kind,omitempty"`
	Ballot ballot `json:"ballot,omitzero"`
	Point  *Point `json:"point,omitempty"`
}

// report is the reply to every request.
type report struct {
	Status NodeStatus `json:"status"`
	Vote   vote       `json:"vote"`
	// IsBusy means that the node is leaving the point in its status.
	IsBusy   bool           `json:"busy,omitempty"`
	Settings setting.Values `json:"settings,omitempty"`
	Primary  setting.Values `json:"primary,omitempty"`
	// IsSearching means that a requested search is not finished. Progress grows while the node loads data.
	IsSearching bool   `json:"searching,omitempty"`
	Progress    uint64 `json:"progress,omitempty"`
	// Runs lists the points that the node can reach without the repository.
	Runs []pointRun `json:"runs,omitempty"`
	// SyncedN has the partitions in which a promoted node is catching up, each with the largest n for which reads count the node.
	SyncedN map[int]int `json:"synced_n"`
	// HasOnlyFullN is the result of [mirror.hasOnlyFullN] for the point in the node's status.
	HasOnlyFullN bool `json:"only_full_n,omitempty"`
	// SmallN is the result of [mirror.collectSmallN] for that point.
	SmallN bucket.Factors `json:"small_n,omitempty"`

	id kv.NodeID
}

// isReplica reports whether a node is among the first n replicas of a partition or, once it is promoted, whether it was at that time.
// A later layout would hide a loss: the successor of a removed node is a replica, but has none of the keys that only that node had.
func (r report) isReplica(v ring.View, partition, n int) bool {
	if ranks := r.Vote.Ranks; partition < len(ranks) {
		return ranks[partition] != 0 && int(ranks[partition]) <= n
	}
	return v.Owns(r.id, ring.Partition(partition), n)
}

func (r report) isReachable() bool { return r.Status.State != StateUnreachable }

func (r request) applyTo(v vote) vote {
	switch {
	case v.IsDecided:
	case r.Kind == kindDecide && r.Point != nil:
		v.Point, v.IsDecided = r.Point, true
	case r.Ballot.compare(v.Promised) < 0:
	case r.Kind == kindPrepare:
		v.Promised = r.Ballot
	case r.Kind == kindAccept:
		v.Promised, v.Accepted, v.Point = r.Ballot, r.Ballot, r.Point
	}
	return v
}

// reports has one entry for each member, also for those that have not replied.
type reports []report

func (all reports) count(matches func(report) bool) (n int) {
	for _, r := range all {
		if matches(r) {
			n++
		}
	}
	return n
}

func (all reports) hasMajority(matches func(report) bool) bool {
	return 2*all.count(matches) > len(all)
}

func (all reports) findDecision() *Point {
	if i := slices.IndexFunc(all, func(r report) bool { return r.Vote.IsDecided }); i >= 0 {
		return all[i].Vote.Point
	}
	return nil
}

// findBindingPoint returns the point that an earlier attempt may have decided, given the replies to the preparation of b. It ignores
// a point that cannot have had a majority, so that an attempt that failed long ago does not select old data.
func (all reports) findBindingPoint(b ballot) *Point {
	if !all.hasMajority(func(r report) bool { return r.Vote.Promised != b || r.Vote.Point != nil }) {
		return nil
	}
	var latest vote
	for _, r := range all {
		if r.Vote.Promised == b && r.Vote.Accepted.compare(latest.Accepted) > 0 {
			latest = r.Vote
		}
	}
	return latest.Point
}

// countPartitions returns the number of partitions that match. It passes each with the reports of its first n replicas.
func (all reports) countPartitions(v ring.View, n int, matches func(partition int, replicas reports) bool) (count int) {
	byID := make(map[kv.NodeID]report)
	for _, r := range all {
		byID[r.id] = r
	}
	var replicas reports
	for p := range v.Partitions() {
		replicas = replicas[:0]
		for _, id := range v.Owners(ring.Partition(p), n) {
			replicas = append(replicas, byID[id])
		}
		if matches(p, replicas) {
			count++
		}
	}
	return count
}

// coversPartitions reports whether a matching node is among the first n replicas of every partition.
func (all reports) coversPartitions(v ring.View, n int, matches func(report) bool) bool {
	matching := slices.DeleteFunc(slices.Clone(all), func(r report) bool { return !matches(r) })
	for p := range v.Partitions() {
		if !slices.ContainsFunc(matching, func(r report) bool { return r.isReplica(v, p, n) }) {
			return false
		}
	}
	return true
}

// addSmallN adds the n of each record that a node has reported as skipped. A request may have set it, so no bucket need have it.
// Without that n, a forced promotion could send the only replica of such a record to quarantine, and report no loss.
func (all reports) addSmallN(factors []int) []int {
	var small bucket.Factors
	for _, r := range all {
		small |= r.SmallN | r.Vote.SmallN
	}
	return slices.Compact(slices.Sorted(slices.Values(append(small.All(), factors...))))
}

// selectFactors returns the factors that have data at the point p. It drops those below defaultN if the nodes that have reached p prove
// that no record has such an n. Otherwise an empty bucket with n=1 would make every node indispensable, and the others would give up
// their later writes for it. After the promotion, p is nil.
func (all reports) selectFactors(v ring.View, factors []int, defaultN int, p *Point) []int {
	isWitness := func(r report) bool {
		held := r.Status.Point
		return r.Vote.HasOnlyFullN || (r.HasOnlyFullN && p != nil && held != nil && held.Compare(p.Position) >= 0)
	}
	if all.coversPartitions(v, defaultN, isWitness) {
		factors = factors[slices.Index(factors, defaultN):]
	}
	return all.addSmallN(factors)
}

// isUndecided reports whether no promotion can have been decided, whatever the unreachable members have accepted.
func (all reports) isUndecided() bool {
	isFree := func(r report) bool { return r.Status.State == StateFollowing || r.Status.State == StateLoading }
	return !all.hasMajority(func(r report) bool { return !isFree(r) })
}

var errNoMajority = errors.New("a promotion needs a majority of the standby's nodes: start them, and see starling standby status")

func (all reports) checkMembers() error {
	for _, r := range all {
		if r.Status.State == StateOrdinary {
			return fmt.Errorf("%s %s", r.Status.Name, ordinaryProblem)
		}
	}
	if !all.hasMajority(report.isReachable) {
		return errNoMajority
	}
	return nil
}

const hidingSettings = "its settings would hide data of the primary: restart it with"

// checkSettings cannot be overridden, because a restart is always possible and loses nothing. A member that is down is in the
// minority when it returns, so it refuses the affected requests: see [setting.DecideRefusals].
func (all reports) checkSettings(primary setting.Values) error {
	var problems []error
	for _, r := range all {
		if flags, hidesData := setting.CompareWithPrimary(r.Settings, primary); hidesData {
			problems = append(problems, fmt.Errorf("%s: %s %s", r.Status.Name, hidingSettings, flags))
		}
	}
	return errors.Join(problems...)
}

// findReference returns the report against which the others are judged: the node's own if it has a point, or else the latest.
func (all reports) findReference(own report) (report, error) {
	if own.Status.Point != nil {
		return own, nil
	}
	for _, r := range all {
		switch p, best := r.Status.Point, own.Status.Point; {
		case p == nil:
		case best != nil && p.Cluster != best.Cluster:
			return own, errors.New("the nodes follow different clusters: correct --standby, or choose a node with --endpoint")
		case best == nil || p.Compare(best.Position) > 0:
			own.Status.Point, own.Primary = p, r.Primary
		}
	}
	if own.Status.Point == nil {
		return own, errors.New("no node has a restore point yet: see starling standby status")
	}
	return own, nil
}

// isWorthWaiting reports whether a search is running while some partition has no replica that has caught up with p, which may be nil.
func (all reports) isWorthWaiting(v ring.View, n int, p *Point) bool {
	return slices.ContainsFunc(all, func(r report) bool { return r.IsSearching }) && !all.coversPartitions(v, n, func(r report) bool {
		return p != nil && r.Status.Point != nil && r.Status.Point.Compare(p.Position) >= 0 && !r.IsBusy
	})
}

// checkLosses returns an error if clients would miss tokens or keys after a promotion to p. The tokens of an earlier point cannot be
// kept instead, because one of them may have been revoked since.
func (all reports) checkLosses(v ring.View, smallestN int, p *Point, hadTokens bool) error {
	if hadTokens && p.AuthRequired && !p.HasTokens {
		return errors.New("the latest restore point lacks the access tokens that earlier ones have: " +
			"run starling backup create --with-tokens on the primary, or add --force and create new tokens")
	}
	if !all.coversPartitions(v, smallestN, func(r report) bool { return r.canReach(p, true) }) {
		return fmt.Errorf("a bucket has n=%d, and no replica of some of its partitions can reach the restore point: "+
			"see starling standby status, or add --force to promote without those keys", smallestN)
	}
	return nil
}
