package standby

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/ring"
)

// This file chooses the restore point of a promotion, and judges whether the promoted cluster serves it. It does no I/O.

// maxRollback is how many seconds of writes a forced promotion gives up so that more nodes keep their records. A node that cannot reach
// the point must copy all its data again, and the keys of which it is the only replica stay in its quarantine.
const maxRollback = 30 * time.Second

// pointRun is a range of consecutive restore points in one chain, or one backup outside any chain.
type pointRun struct {
	First uint64 `json:"first"` // the number of the earliest point
	Last  Point  `json:"last"`
}

func (r *pointRun) contains(link backup.Link) bool {
	last := r.Last.Link
	return link == last || (link.Chain != "" && link.Chain == last.Chain && r.First <= link.Number && link.Number < last.Number)
}

// extendTo adds a point that directly precedes the run. It reports whether the run then contains the point.
func (r *pointRun) extendTo(link backup.Link) bool {
	if link.Chain != "" && link.Chain == r.Last.Link.Chain && link.Number+1 == r.First {
		r.First--
	}
	return r.contains(link)
}

// keeps reports whether a node holds a point, or can go back to it without the repository.
func (r report) keeps(p *Point) bool {
	if held := r.Status.Point; held != nil && held.Link == p.Link && !r.IsBusy {
		return true
	}
	return slices.ContainsFunc(r.Runs, func(run pointRun) bool { return run.contains(p.Link) })
}

func (r report) canReach(p *Point, isRepositoryUsable bool) bool {
	held := r.Status.Point
	if held == nil || held.Cluster != p.Cluster {
		return r.keeps(p)
	}
	// A node reads only its own share of a backup. That one node has loaded a later backup does not show that the others can.
	needsNewBackup := !held.LeadsTo(p.Position) && held.Compare(p.Position) < 0
	return r.keeps(p) || (isRepositoryUsable && !needsNewBackup && r.Status.Problem == "")
}

// listPoints returns the members' points and the ends of their runs, starting with the latest. If some members keep a point in common,
// the latest such point is among them.
func (all reports) listPoints() (points []*Point) {
	isListed := make(map[backup.Link]bool)
	add := func(p *Point) {
		if p != nil && !isListed[p.Link] {
			points, isListed[p.Link] = append(points, p), true
		}
	}
	for _, r := range all {
		add(r.Status.Point)
		for i := range r.Runs {
			add(&r.Runs[i].Last)
		}
	}
	slices.SortStableFunc(points, func(a, b *Point) int { return b.Compare(a.Position) })
	return points
}

// findLatest returns the latest point that a member holds of the same cluster as p, or else p.
func (all reports) findLatest(p *Point) *Point {
	for _, r := range all {
		if held := r.Status.Point; held != nil && held.Cluster == p.Cluster && held.Compare(p.Position) > 0 {
			p = held
		}
	}
	return p
}

// findCommonPoint returns the latest point that all members keep, or nil. A member that is down keeps none, because it may return
// with any point.
func (all reports) findCommonPoint() *Point {
	for _, p := range all.listPoints() {
		if all.count(func(r report) bool { return r.keeps(p) }) == len(all) {
			return p
		}
	}
	return nil
}

// promotion holds the circumstances of a promotion.
type promotion struct {
	view     ring.View
	defaultN int
	factors  []int      // see listFactors
	own      NodeStatus // see findReference

	isForced, isRepositoryUsable bool
}

// choosePoint returns a point that some node has verified, and that a replica of every partition keeps or can load. A point that is
// only listed in the repository may be damaged, and a decision cannot be taken back.
func (all reports) choosePoint(pr promotion) (*Point, error) {
	own := pr.own.Point
	for _, r := range all {
		if p := r.Status.Point; p != nil && p.Cluster != own.Cluster && !pr.isForced {
			return nil, fmt.Errorf("%s and %s follow different clusters: correct --standby, or add --force to use the data of %[1]s",
				pr.own.Name, r.Status.Name)
		}
	}
	points := slices.DeleteFunc(all.listPoints(), func(p *Point) bool {
		canReach := func(r report) bool { return r.canReach(p, pr.isRepositoryUsable) }
		return p.Cluster != own.Cluster || !all.coversPartitions(pr.view, pr.defaultN, canReach)
	})
	switch {
	case len(points) == 0:
		return nil, errors.New("no restore point has a replica of every partition: start all nodes, and see starling standby status")
	case pr.isForced:
		return all.chooseForcedPoint(pr, points), nil
	case points[0].Compare(own.Position) < 0:
		return nil, errors.New("some partitions cannot reach the latest restore point: see starling doctor, or add --force for an earlier one")
	case len(points[0].Gaps) > 0:
		return nil, fmt.Errorf("the restore point is incomplete in %d of its partitions: add --force to accept it", len(points[0].Gaps))
	}
	return points[0], nil
}

// chooseForcedPoint returns the latest of the points with which the cluster serves the most data, or a slightly earlier one that more
// nodes reach. The points must start with the latest.
func (all reports) chooseForcedPoint(pr promotion, points []*Point) *Point {
	// Points may still be arriving, and the repository may fail right after the decision. So do not depend on it for the very latest.
	kept := slices.IndexFunc(points, func(p *Point) bool {
		return all.coversPartitions(pr.view, pr.defaultN, func(r report) bool { return r.keeps(p) })
	})
	if kept >= 0 && points[kept].Compare(pr.own.Point.Position) >= 0 {
		points = points[kept:]
	}
	pr.factors = all.selectFactors(pr.view, pr.factors, pr.defaultN, points[0])
	var best, latest *Point // latest is the first point with the fewest unserved partitions
	var fewestUnserved, mostNodes int
	for _, p := range points {
		// A node that is still loading counts too, so that the others do not give up writes for it.
		willReach := func(r report) bool {
			return r.keeps(p) || (pr.isRepositoryUsable && r.isReachable() && r.Status.Problem == "")
		}
		switch unserved, nodes := all.predictUnserved(pr, willReach), all.count(willReach); {
		case best == nil || unserved < fewestUnserved:
			best, latest, fewestUnserved, mostNodes = p, p, unserved, nodes
		case unserved == fewestUnserved && nodes > mostNodes && latest.Oldest.Sub(p.Oldest) <= maxRollback:
			best, mostNodes = p, nodes
		}
	}
	return best
}

// predictUnserved counts, for each n in use, the partitions that would have no read quorum. A replica that does not reach the point
// copies the data from the others, but counts toward a quorum only once it has copied from all of them.
func (all reports) predictUnserved(pr promotion, willReach func(report) bool) (count int) {
	for _, n := range pr.factors {
		count += all.countPartitions(pr.view, n, func(_ int, replicas reports) bool {
			canCopy := replicas.count(willReach) > 0 && replicas.count(report.isReachable) == len(replicas)
			return !replicas.hasMajority(willReach) && !canCopy
		})
	}
	return count
}

// describeUnserved returns [Status.Unserved].
func (all reports) describeUnserved(v ring.View, factors []int) string {
	isServing := func(r report) bool { return r.Status.State == StatePromoted || r.Status.State == StateOrdinary }
	for _, n := range slices.Backward(factors) {
		unserved := all.countPartitions(v, n, func(partition int, replicas reports) bool {
			return !replicas.hasMajority(func(r report) bool {
				syncedN, isCatchingUp := r.SyncedN[partition]
				return isServing(r) && (!isCatchingUp || syncedN >= n)
			})
		})
		if unserved > 0 {
			return fmt.Sprintf("keys with n=%d have no read quorum in %d of %d partitions: start the nodes that are down, and wait until "+
				"all have caught up. Remove a node only if its disk is lost, because that loses the keys that have no other replica",
				n, unserved, v.Partitions())
		}
		if !all.coversPartitions(v, n, func(r report) bool { return r.Vote.HasData }) {
			return fmt.Sprintf("keys with n=%d may be missing, because their replicas could not load the restore point, or are no longer "+
				"members: see starling quarantine, or restore the point with starling backup restore --deleted", n)
		}
	}
	return ""
}
