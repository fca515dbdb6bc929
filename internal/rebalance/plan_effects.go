package rebalance

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Share describes the effect of a plan on one node.
type Share struct {
	Name   string `json:"name"`
	Zone   string `json:"zone,omitempty"`
	Weight uint32 `json:"weight"`
	// Replicas and Bytes are the node's number of partition replicas (at the default replication factor) and
	// their size. NextReplicas and NextBytes are the values after the change.
	Replicas     int    `json:"replicas"`
	NextReplicas int    `json:"next_replicas"`
	Bytes        uint64 `json:"bytes"`
	NextBytes    uint64 `json:"next_bytes"`
	Free         uint64 `json:"free_bytes"`
	Responding   bool   `json:"answers"` // whether the node responded; if not, its sizes are estimates
}

// copyRate says how many records, and how many of their bytes on disk, a node copies per second. It spends time on both.
type copyRate struct{ records, bytes float64 }

// chooseCopyRate returns the rate of an idle node with two slow cores and more data than memory, which is when an estimate matters. A
// node without replicas is filled in bulk. See "Rebuild time" in docs/sizing.md.
func chooseCopyRate(replicas int) copyRate {
	if replicas == 0 {
		return copyRate{records: 300_000, bytes: 80e6}
	}
	return copyRate{records: 50_000, bytes: 12e6}
}

// estimateReplicaSeconds returns how long a node takes to copy an average partition replica of the given size in bytes.
func (p *planner) estimateReplicaSeconds(replicas map[kv.NodeID]int, size float64, rate copyRate) float64 {
	records := replicaSize(replicas, func(id kv.NodeID) (uint64, bool) {
		if status := p.findNode(id).Status; status != nil {
			return status.Records, status.Records > 0
		}
		return 0, false
	})
	return records/rate.records + size/rate.bytes
}

// computeShares computes how much data each node holds before and after the change.
func (p *planner) computeShares(next *ring.Layout) {
	now := p.View.Newest()
	before, after, incoming := now.Replicas(p.N), next.Replicas(p.N), now.Moved(next, p.N)
	size := replicaSize(before, func(id kv.NodeID) (uint64, bool) {
		if status := p.findNode(id).Status; status != nil {
			return status.Bytes, true
		}
		return 0, false
	})
	members := slices.Concat(next.Members(), slices.DeleteFunc(slices.Clone(now.Members()), func(m ring.Member) bool {
		_, stays := next.Member(m.ID)
		return stays
	}))
	for i, m := range members {
		if m.IsPlaceholder() {
			members[i], _ = now.Member(m.ID) // the operator knows the node by its old name
		}
	}
	slices.SortFunc(members, func(a, b ring.Member) int { return compareNames(a.Name, b.Name) })
	for _, m := range members {
		s := Share{Name: m.Name, Zone: m.Zone, Weight: m.Weight, Replicas: before[m.ID], NextReplicas: after[m.ID]}
		s.Bytes = uint64(size * float64(s.Replicas))
		if status := p.findNode(m.ID).Status; status != nil {
			s.Responding, s.Bytes, s.Free = true, status.Bytes, status.Free
		}
		fetched := uint64(size * float64(incoming[m.ID]))
		if kept := s.NextReplicas - incoming[m.ID]; kept > 0 {
			s.NextBytes = uint64(float64(s.Bytes) * float64(kept) / float64(s.Replicas))
		}
		s.NextBytes += fetched
		if s.Responding && fetched > s.Free && p.Kind != KindCancel {
			p.refusef("%s has only %s free, but would receive %s: free some space, or lower its weight",
				m.Name, humanize.Bytes(s.Free), humanize.Bytes(fetched))
		}
		p.plan.Shares = append(p.plan.Shares, s)
		p.plan.Replicas += s.NextReplicas
		p.plan.Moved += incoming[m.ID]
		p.plan.Bytes += fetched
		p.plan.Seconds = max(p.plan.Seconds, float64(incoming[m.ID])*p.estimateReplicaSeconds(before, size, chooseCopyRate(s.Replicas)))
	}
}

// warnOfWait warns about unreachable members, and says whether the change will wait for them.
func (p *planner) warnOfWait() {
	if p.plan.Done {
		return
	}
	down, bypassed := p.listDownMembers()
	if len(bypassed) > 0 {
		p.warnf("%s partitions stay in place, and are balanced after %s",
			formatClause(bypassed, "does not respond: its", "do not respond: their"),
			english.PluralWord(len(bypassed), "it returns", "they return"))
	}
	if recovering := p.listRecovering(); len(down) > 0 && len(recovering) > 0 {
		p.warnf("%s catching up after a data loss, so the change cannot skip members that are down", formatClause(recovering, "is", "are"))
	}
	if len(down) > 0 {
		p.warnf("%s: the change waits until %s", formatClause(down, "does not respond", "do not respond"),
			map[bool]string{true: "it does", false: "they do"}[len(down) == 1])
	}
}

func (p *planner) warnf(format string, args ...any) {
	p.plan.Warnings = append(p.plan.Warnings, fmt.Sprintf(format, args...))
}

// checkLoss warns about partitions whose data may exist only on the members that are declared lost. If that includes
// quorum writes, it refuses the request unless Minority is set.
func (p *planner) checkLoss() {
	if len(p.plan.Lost) == 0 {
		return
	}
	for _, name := range p.plan.Lost {
		if n, _ := p.findMember(name); n.Status != nil {
			p.warnf("%s is alive: use %s instead, so that it hands off its data", name, shell.Command("starling cluster leave %s", name))
		}
	}
	withoutReplica := 0
	for part := range p.View.Partitions() {
		owners := p.View.Owners(ring.Partition(part), p.N)
		concerned := slices.ContainsFunc(owners, func(id kv.NodeID) bool { return p.plan.Prospect.IsGone(id) })
		others := slices.ContainsFunc(owners, func(id kv.NodeID) bool { return !p.plan.Prospect.IsGone(id) && p.isResponding(id) })
		if concerned && !others {
			withoutReplica++
		}
	}
	total := humanize.Comma(int64(p.View.Partitions()))
	switch quorums := p.countLostMajorities(); {
	case quorums == 0:
	case p.Minority:
		p.warnf("%s of %s partitions lose a majority of their replicas: acknowledged quorum writes may be lost there",
			humanize.Comma(int64(quorums)), total)
	default:
		p.refusef("without %s, %s of %s partitions would lose a majority of their replicas, and with it acknowledged writes: "+
			"start the nodes, and use starling cluster leave; or, if they are lost and not running elsewhere, add --minority",
			english.WordSeries(p.plan.Lost, "and"), humanize.Comma(int64(quorums)), total)
	}
	if withoutReplica > 0 {
		p.warnf("%s of %s partitions have no other responding replica: data with no other copy is lost permanently",
			humanize.Comma(int64(withoutReplica)), total)
	}
}

// countLostMajorities returns the number of partitions in which the plan removes a replica, and most replicas for some n
// in use are then removed. Those nodes may have the only copies of quorum writes. If they are only cut off, they also go
// on acknowledging writes, which the cluster never receives.
func (p *planner) countLostMajorities() (count int) {
	factors := slices.Concat([]int{p.N}, p.BucketNs)
	if p.Kind == KindReplace && len(p.Nodes) == 1 { // with --rejoin-empty, the operator has given up that node's own data
		factors = slices.DeleteFunc(factors, func(n int) bool { return n == 1 })
	}
	slices.Sort(factors)
	factors = slices.Compact(factors)
	for part := range p.View.Partitions() {
		if slices.ContainsFunc(factors, func(n int) bool {
			return slices.ContainsFunc(p.View.OwnersByLayout(ring.Partition(part), n), p.losesMajority)
		}) {
			count++
		}
	}
	return count
}

func (p *planner) losesMajority(owners []kv.NodeID) bool {
	lost, isAffected := 0, false
	for _, id := range owners {
		if p.plan.Prospect.IsGone(id) {
			lost, isAffected = lost+1, isAffected || !p.Prospect.IsGone(id)
		}
	}
	return isAffected && 2*lost > len(owners)
}

// warnOfZones warns about partitions with several replicas in one zone.
func (p *planner) warnOfZones(next *ring.Layout) {
	zones := make(map[string]bool)
	zoneOf := make(map[kv.NodeID]string)
	for _, m := range next.Members() {
		if m.Weight > 0 {
			zones[m.Zone] = true
		}
		zoneOf[m.ID] = m.Zone
	}
	sharing, n := 0, min(p.N, next.Width())
	for part := range next.Partitions() {
		own := make(map[string]bool, n)
		for _, id := range next.Owners(ring.Partition(part))[:n] {
			own[zoneOf[id]] = true
		}
		if len(own) < n {
			sharing++
		}
	}
	// every partition has its replicas in different zones, or the cluster does not use zones
	if sharing == 0 || len(zones) == 1 && zones[""] {
		return
	}
	remedy := fmt.Sprintf("even out the weights of the %d zones", len(zones))
	if len(zones) < n {
		remedy = fmt.Sprintf("the cluster has %s for %d replicas", english.Plural(len(zones), "zone", ""), n)
	}
	p.warnf("%s of %s partitions have replicas that share a zone and can fail together: %s",
		humanize.Comma(int64(sharing)), humanize.Comma(int64(next.Partitions())), remedy)
}

// warnOfSize warns if the cluster would have too few nodes for its replication factor, or too many for its
// partitions.
func (p *planner) warnOfSize(next *ring.Layout) {
	asked := max(p.N, p.MaxN)
	if width := next.Width(); width < asked && width < p.View.Newest().Width() {
		p.warnf("there are keys with %d replicas, and %s will be left: those keys will have fewer replicas",
			asked, english.Plural(width, "node", ""))
	}
	const partitionsEach = 1024.0 / 300
	if each := float64(next.Partitions()) / float64(len(next.Members())); each < partitionsEach {
		p.warnf("%s share %s partitions, which cannot be distributed evenly: for this size, create a new cluster with more partitions",
			english.Plural(len(next.Members()), "node", ""), humanize.Comma(int64(next.Partitions())))
	}
}

// compareNames orders node names naturally, so that n2 sorts before n10.
func compareNames(a, b string) int { return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a, b)) }
