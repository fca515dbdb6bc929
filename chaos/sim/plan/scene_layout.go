package plan

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
)

// buildMoved tests that writes survive when a key moves to a joining node:
//
//  1. The new node copies its data, while the topology change waits for an unreachable member.
//  2. Writes reach only the outgoing replica and one remaining replica.
//  3. The new layout takes effect. Clients read from the new replica and the other remaining replica, which
//     have both missed the writes.
//
// In one variant, the network partition lasts until both sides have detected it, so that nodes copy data only
// within their own side. In another, the writes are in flight while the layout changes.
func (s *sceneBuilder) buildMoved() {
	writers, readers := s.splitOwners()
	// Find a key that machine 0 does not store. The key's replicas will be partitioned from each other, but
	// machine 0 leads the topology change, and must stay connected to every node.
	for range 32 {
		if !slices.Contains(slices.Concat(writers, readers), 0) {
			break
		}
		s.key++
		s.Keys++
		writers, readers = s.splitOwners()
	}
	s.addFault(0, 1, Join, s.Nodes, 0)
	variant := s.rng.IntN(4)
	if variant == 0 {
		s.addSlowWrites(writers, readers)
		return
	}
	splitAt := s.between(1500*time.Millisecond, 3*time.Second)
	adopted := splitAt + s.between(200*time.Millisecond, 1500*time.Millisecond)
	readsAt, end := adopted, adopted+s.between(time.Second, 3*time.Second)
	if variant == 1 {
		readsAt, end = end+virtual.DetectionTime, end+2*virtual.DetectionTime
	}
	s.addFault(0, adopted, Cut, 0, readers[len(readers)-1])
	s.addPartition(splitAt, end, writers, readers)
	for at := splitAt; at < adopted; at += s.between(50*time.Millisecond, 300*time.Millisecond) {
		s.addOp(at, Write, writers[s.rng.IntN(len(writers))], 2).Timeout = s.between(100*time.Millisecond, 300*time.Millisecond) | 1
	}
	s.addReads(readsAt, end, readers)
}

// addSlowWrites adds writes that stay in flight for a long time while the layout changes, and reads that may
// miss them.
func (s *sceneBuilder) addSlowWrites(writers, readers []int) {
	begun := s.between(500*time.Millisecond, 2*time.Second)
	end := begun + s.between(2*time.Second, 4*time.Second)
	for _, to := range writers {
		s.addFault(0, end, Lag, 0, to)
	}
	for _, to := range readers {
		s.addFault(begun, end, Cut, 0, to)
	}
	for at := begun; at < end; at += s.between(50*time.Millisecond, 300*time.Millisecond) {
		s.addOp(at, Write, 0, 2)
	}
	s.addFault(end-time.Second, end+time.Second, Isolate, writers[len(writers)-1], 0)
	s.addReads(begun, end+time.Second, readers)
}

// addReads adds frequent reads of the scenario's key through the given machines, during the given period.
func (s *sceneBuilder) addReads(from, to time.Duration, readers []int) {
	for at := from; at < to; at += s.between(20*time.Millisecond, 100*time.Millisecond) {
		read := s.addOp(at, Read, readers[s.rng.IntN(len(readers))], 2)
		read.Client, read.Context, read.Timeout = s.client+1, NoContext, s.between(20*time.Millisecond, 100*time.Millisecond)|1
	}
}

// addPartition cuts all links between two groups of machines. Machines outside the groups can still reach
// both.
func (s *sceneBuilder) addPartition(from, to time.Duration, one, other []int) {
	for _, a := range one {
		for _, b := range other {
			s.addFault(from, to, Cut, a, b)
		}
	}
}

// splitOwners divides the key's replicas into two pairs, for a topology change that moves the key from one
// replica to a joining node. The pair "old" is the outgoing replica and one that stays. The pair "fresh" is
// the joining node and the other replica that stays.
func (s *sceneBuilder) splitOwners() (old, fresh []int) {
	before := initialView(s.Nodes)
	next, err := before.Succeed(Members(s.Nodes + 1))
	if err != nil {
		panic(err) // unreachable: the member list is valid
	}
	p := next.Partition(DefaultKey(s.key).Hash())
	was, is := before.Newest().Owners(p)[:3], next.Owners(p)[:3]
	for _, id := range was {
		if !slices.Contains(is, id) {
			old = append(old, int(id)-1)
		}
	}
	for _, id := range is {
		switch {
		case !slices.Contains(was, id):
			fresh = append(fresh, int(id)-1)
		case len(old) < 2:
			old = append(old, int(id)-1)
		default:
			fresh = append(fresh, int(id)-1)
		}
	}
	return old, fresh
}

// buildGuest tests that a node with an outdated ring layout does not return stale data. The node is not a
// member, so it is not notified when a key moves to other replicas. Clients then read the key through that
// node. The node can reach only a former replica of the key.
func (s *sceneBuilder) buildGuest() {
	leaving, stay := s.chooseMovingKey()
	newcomer, guest := s.Nodes, s.Nodes+1
	s.addFault(0, 1, StartGuest, guest, 0)
	s.addOp(10*time.Millisecond, Write, stay[0], 3)
	s.addFault(50*time.Millisecond, 51*time.Millisecond, Join, newcomer, 0)
	changed := s.between(2*time.Second, 4*time.Second)
	end := changed + 2*time.Second
	for at := changed; at < end; at += s.between(100*time.Millisecond, 300*time.Millisecond) {
		s.addOp(at, Write, stay[s.rng.IntN(2)], 3)
	}
	for _, to := range stay {
		s.addFault(changed, end, Cut, guest, to)
	}
	for at := changed; at < end; at += s.between(50*time.Millisecond, 200*time.Millisecond) {
		s.addSingleReplicaRead(at, guest)
	}
	s.addSingleReplicaRead(end, leaving)
}

// buildStuck tests that a joining node does not serve reads before it has copied its data. The node's disk is
// full, so the copy cannot finish. Its connection to the node that leads the change is unstable, so its
// status reports arrive late. A key is first written to all replicas, so even reads with r=1 must return it.
func (s *sceneBuilder) buildStuck() {
	_, stay := s.chooseMovingKey()
	newcomer := s.Nodes
	s.addOp(10*time.Millisecond, Write, stay[0], 3)
	s.addFault(50*time.Millisecond, 51*time.Millisecond, Join, newcomer, 0)
	full, end := s.between(50*time.Millisecond, 100*time.Millisecond), s.between(20*time.Second, 32*time.Second)
	s.addFault(full, end, FullDisk, newcomer, 0).Size = 0.45 // the disk is too full for records, but has room for the node's metadata
	s.addFault(s.between(200*time.Millisecond, time.Second), end, Flap, 0, newcomer)
	for at := end / 4; at < end; at += s.between(100*time.Millisecond, time.Second) {
		s.addSingleReplicaRead(at, newcomer)
	}
}

// buildSurplus makes a former replica hold the last copy of a write:
//
//  1. A node joins, to take over a key from one replica. Machine 0 goes down, which stalls the topology
//     change.
//  2. A network partition cuts off the joining node and the outgoing replica, so only these two receive
//     writes.
//  3. Machine 0 comes back, so the change can continue.
//  4. The joining node loses its disk.
func (s *sceneBuilder) buildSurplus() {
	leaving, stay := s.chooseMovingKey()
	newcomer := s.Nodes
	s.addFault(0, 1, Join, newcomer, 0)
	splitAt := s.between(2*time.Second, 4*time.Second)
	// by then nodes have detected the partition, and do not wait for unreachable peers
	back := splitAt + virtual.DetectionTime + s.between(0, time.Second)
	loss := back + s.between(500*time.Millisecond, 4*time.Second)
	s.addFault(s.between(700*time.Millisecond, time.Second), back, Kill, 0, newcomer)
	s.addPartition(splitAt, loss+time.Second, stay, []int{leaving, newcomer})
	for at := splitAt; at < back; at += s.between(200*time.Millisecond, time.Second) {
		s.addOp(at, Write, leaving, 1).Timeout = s.between(100*time.Millisecond, 500*time.Millisecond) | 1
	}
	s.addFault(loss, loss+s.between(time.Millisecond, 500*time.Millisecond), Wipe, newcomer, leaving)
}

// addSingleReplicaRead adds a read with r=1 and without a context token.
func (s *sceneBuilder) addSingleReplicaRead(at time.Duration, node int) {
	read := s.addOp(at, Read, node, 2)
	read.Client, read.Context, read.R, read.Timeout = s.client+1, NoContext, 1, s.between(50*time.Millisecond, time.Second)|1
}

// chooseMovingKey switches the scenario to a key for which one of the first three replicas changes when the
// next machine joins. It returns the outgoing replica and the two that stay. If possible, none of them is
// machine 0, which runs the rebalancer.
func (s *sceneBuilder) chooseMovingKey() (leaving int, stay []int) {
	before := initialView(s.Nodes)
	next, err := before.Succeed(Members(s.Nodes + 1))
	if err != nil {
		panic(err) // unreachable: the member list is valid
	}
	for tries := range 32 {
		p := next.Partition(DefaultKey(s.key).Hash())
		was, is := before.Newest().Owners(p)[:3], next.Owners(p)[:3]
		leaving, stay = -1, nil
		for _, id := range was {
			if slices.Contains(is, id) {
				stay = append(stay, int(id)-1)
			} else {
				leaving = int(id) - 1
			}
		}
		if len(stay) == 2 && (leaving != 0 && !slices.Contains(stay, 0) || tries >= 24) {
			break
		}
		s.key++
		s.Keys++
	}
	return leaving, stay
}

// buildParted splits the cluster in two while clients write on both sides. The network partition lasts until
// one side, or usually each side, has removed the other.
func (s *sceneBuilder) buildParted() {
	one := 1 + uint64(s.rng.IntN(1<<s.Nodes-2))
	sides := []uint64{one, 1<<s.Nodes - 1 - one}
	end := s.between(12*time.Second, 20*time.Second)
	s.addFault(0, end, SplitCluster, 0, 0).Seed = one
	for i, side := range sides {
		if i == 1 && s.rng.IntN(4) == 0 {
			break // sometimes only one side of the network partition removes the other
		}
		at, victims := s.between(6*time.Second, 9*time.Second), sides[1-i]
		if s.rng.IntN(4) == 0 {
			victims &= victims - 1 // clear one bit, so that one node across the network partition is not removed
		}
		s.addFault(at, at+1, ForceRemove, s.pickNode(side), 0).Seed = victims
	}
	for at := 10 * time.Millisecond; at < end+5*time.Second; at += s.between(200*time.Millisecond, 2*time.Second) {
		write := s.addOp(at, Write, s.rng.IntN(s.Nodes), 1+s.rng.IntN(2))
		write.Context, write.Timeout = NoContext, s.between(100*time.Millisecond, time.Second)|1
		read := s.addOp(at+s.between(time.Millisecond, 200*time.Millisecond), Read, s.rng.IntN(s.Nodes), 2)
		read.Context, read.Timeout = NoContext, write.Timeout
	}
}

// buildForked lets both sides of a network partition change the ring layout while clients write on both. All
// nodes remain members of the cluster. In most runs a node is already joining when the partition begins.
func (s *sceneBuilder) buildForked() {
	one := 1 + uint64(s.rng.IntN(1<<s.Nodes-2))
	sides := []uint64{one, 1<<s.Nodes - 1 - one}
	newcomer := s.Nodes
	splitAt := s.between(400*time.Millisecond, 1800*time.Millisecond)
	end := splitAt + s.between(3*time.Second, 12*time.Second)
	if s.rng.IntN(4) > 0 {
		s.addFault(0, 1, Join, newcomer, 0)
	}
	side := one
	if s.flipCoin() {
		side |= 1 << newcomer // put the joining node on the first side of the network partition
	}
	s.addFault(splitAt, end, SplitCluster, 0, 0).Seed = side
	for i, members := range sides {
		for range 1 + s.rng.IntN(3) {
			at := s.between(splitAt, end)
			other := s.pickNode(members)
			if s.rng.IntN(3) == 0 {
				other = newcomer + s.rng.IntN(2+i)
			}
			s.addFault(at, at+1, ForceChange, s.pickNode(members), other)
		}
	}
	for at := 10 * time.Millisecond; at < end+3*time.Second; at += s.between(100*time.Millisecond, time.Second) {
		write := s.addOp(at, Write, s.rng.IntN(s.Nodes), 2)
		write.Context, write.Timeout = NoContext, s.between(100*time.Millisecond, time.Second)|1
		read := s.addOp(at+s.between(time.Millisecond, 200*time.Millisecond), Read, s.rng.IntN(s.Nodes), 2)
		read.Client, read.Context, read.Timeout = s.client+1, NoContext, write.Timeout
	}
}

// buildResized changes the bucket's n a few times, while nodes are sometimes isolated. Meanwhile, clients use
// the bucket's default quorums through all nodes. The migration to one n may or may not finish before the
// next change.
func (s *sceneBuilder) buildResized() {
	s.Repairs.OldWrites = s.between(1200*time.Millisecond, 3*time.Second)
	end := s.between(2*time.Second, 12*time.Second)
	for range 1 + s.rng.IntN(4) {
		at := s.between(0, end)
		s.addFault(at, at+1, ChangeN, s.rng.IntN(s.Nodes), s.rng.IntN(s.Nodes))
		if s.flipCoin() {
			s.addFault(max(0, at-s.between(0, 100*time.Millisecond)), at+s.between(time.Millisecond, 3*time.Second),
				Isolate, s.rng.IntN(s.Nodes), 0)
		}
	}
	for at := 10 * time.Millisecond; at < end+time.Second; at += s.between(20*time.Millisecond, 400*time.Millisecond) {
		for i, kind := range []OpKind{Write, Read} {
			o := s.addOp(at+time.Duration(i)*s.between(time.Millisecond, 100*time.Millisecond), kind, s.rng.IntN(s.Nodes), 1)
			o.N, o.R, o.BucketDefaults, o.Client = s.Nodes, 1, true, s.client+i
			o.Timeout = s.between(100*time.Millisecond, time.Second) | 1
			if kind == Read {
				o.Context = NoContext
			}
		}
	}
}

// buildZoned partitions one zone from the others, fully or partly, while clients inside and outside of it
// write and read with per-zone quorums.
func (s *sceneBuilder) buildZoned() {
	s.Zones = 2 + s.rng.IntN(2)
	cutZone := s.rng.IntN(s.Zones)
	end := s.between(500*time.Millisecond, 3*time.Second)
	for far := range s.Nodes {
		for near := range s.Nodes {
			if far%s.Zones == cutZone && near%s.Zones != cutZone && s.rng.IntN(4) > 0 {
				s.addFault(s.between(0, 20*time.Millisecond), end, Cut, far, near)
			}
		}
	}
	counts := []coordinator.Count{{}, coordinator.EachQuorum, coordinator.LocalQuorum}
	for at := 10 * time.Millisecond; at < 2*end; at += s.between(20*time.Millisecond, 300*time.Millisecond) {
		write := s.addZoneOp(at, Write, counts[s.rng.IntN(3)])
		write.Timeout = s.between(100*time.Millisecond, time.Second) | 1
		read := s.addZoneOp(at+s.between(time.Millisecond, 200*time.Millisecond), Read, counts[s.rng.IntN(3)])
		read.Client, read.Context = s.client+1, NoContext
	}
}

// addZoneOp adds an operation that uses all nodes as replicas and the given per-zone quorum, through a random
// node.
func (s *sceneBuilder) addZoneOp(at time.Duration, kind OpKind, count coordinator.Count) *Op {
	o := s.addOp(at, kind, s.rng.IntN(s.Nodes), s.Nodes/2+1)
	o.N, o.R, o.ZoneQuorum = s.Nodes, o.W, count
	if count == coordinator.LocalQuorum {
		o.R, o.W = 1, 1
	}
	return o
}
