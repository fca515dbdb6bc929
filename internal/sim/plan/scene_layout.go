package plan

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/sim/virtual"
)

// buildMoved has a new node take over the place of an owner. It has copied its share when
// the steward still misses a member; meanwhile a write comes to the old owner and to one
// that stays, and neither reaches the new owner, or the other one that stays. Then the
// layout is adopted, and these two are asked. The cut may last until each side knows that it
// does not reach the other, and merges from whom it reaches. Or the writes are under way
// while the layout changes.
func (s *sceneBuilder) buildMoved() {
	writers, readers := s.splitOwners()
	for range 32 { // the steward of the first machine has to reach everybody
		if !slices.Contains(slices.Concat(writers, readers), 0) {
			break
		}
		s.key++
		s.Keys++
		writers, readers = s.splitOwners()
	}
	s.addFault(0, 1, Join, s.Nodes, 0)
	way := s.rng.IntN(4)
	if way == 0 {
		s.addSlowWrites(writers, readers)
		return
	}
	parted := s.between(1500*time.Millisecond, 3*time.Second)
	adopted := parted + s.between(200*time.Millisecond, 1500*time.Millisecond)
	asked, end := adopted, adopted+s.between(time.Second, 3*time.Second)
	if way == 1 {
		asked, end = end+virtual.DetectionTime, end+2*virtual.DetectionTime
	}
	s.addFault(0, adopted, Cut, 0, readers[len(readers)-1])
	s.addPartition(parted, end, writers, readers)
	for at := parted; at < adopted; at += s.between(50*time.Millisecond, 300*time.Millisecond) {
		s.addOp(at, Write, writers[s.rng.IntN(len(writers))], 2).Timeout = s.between(100*time.Millisecond, 300*time.Millisecond) | 1
	}
	s.addReads(asked, end, readers)
}

// addSlowWrites has writes under way for long while the layout changes.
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

// addReads reads the key through these machines, again and again.
func (s *sceneBuilder) addReads(from, to time.Duration, readers []int) {
	for at := from; at < to; at += s.between(20*time.Millisecond, 100*time.Millisecond) {
		read := s.addOp(at, Read, readers[s.rng.IntN(len(readers))], 2)
		read.Client, read.Context, read.Timeout = s.client+1, NoContext, s.between(20*time.Millisecond, 100*time.Millisecond)|1
	}
}

// addPartition cuts all links between two groups. Others reach both.
func (s *sceneBuilder) addPartition(from, to time.Duration, one, other []int) {
	for _, a := range one {
		for _, b := range other {
			s.addFault(from, to, Cut, a, b)
		}
	}
}

// splitOwners returns those of the machines that are among the first three owners of the
// key before or after the next machine has joined: the owner that it displaces and one
// that stays, and the new one and another that stays.
func (s *sceneBuilder) splitOwners() (old, fresh []int) {
	before := initialView(s.Nodes)
	next, err := before.Succeed(Members(s.Nodes + 1))
	if err != nil {
		panic(err) // the members are right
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

// Scenes in which a new machine takes over from an owner of the key, each made for one
// rule of changes.

// buildGuest has a node that is no member, and to which nobody tells the layouts, serve reads
// after the owners have changed. It reaches the former owner alone of those that it knows.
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

// buildStuck has the newcomer have no room for its copy, while the steward hears from it too
// late. All writes wait for all owners, so that one owner is enough to read.
func (s *sceneBuilder) buildStuck() {
	_, stay := s.chooseMovingKey()
	newcomer := s.Nodes
	s.addOp(10*time.Millisecond, Write, stay[0], 3)
	s.addFault(50*time.Millisecond, 51*time.Millisecond, Join, newcomer, 0)
	full, end := s.between(50*time.Millisecond, 100*time.Millisecond), s.between(20*time.Second, 32*time.Second)
	s.addFault(full, end, FullDisk, newcomer, 0).Size = 0.45 // facts still have room
	s.addFault(s.between(200*time.Millisecond, time.Second), end, Flap, 0, newcomer)
	for at := end / 4; at < end; at += s.between(100*time.Millisecond, time.Second) {
		s.addSingleReplicaRead(at, newcomer)
	}
}

// buildSurplus has the former owner and the new one alone take writes, after the others have
// merged what these had. The old layout waits to retire for the first machine, which is
// down. Once that is back, the new owner loses its disk.
func (s *sceneBuilder) buildSurplus() {
	leaving, stay := s.chooseMovingKey()
	newcomer := s.Nodes
	s.addFault(0, 1, Join, newcomer, 0)
	parted := s.between(2*time.Second, 4*time.Second)
	back := parted + virtual.DetectionTime + s.between(0, time.Second) // who is asked is not waited for then
	loss := back + s.between(500*time.Millisecond, 4*time.Second)
	s.addFault(s.between(700*time.Millisecond, time.Second), back, Kill, 0, newcomer)
	s.addPartition(parted, loss+time.Second, stay, []int{leaving, newcomer})
	for at := parted; at < back; at += s.between(200*time.Millisecond, time.Second) {
		s.addOp(at, Write, leaving, 1).Timeout = s.between(100*time.Millisecond, 500*time.Millisecond) | 1
	}
	s.addFault(loss, loss+s.between(time.Millisecond, 500*time.Millisecond), Wipe, newcomer, leaving)
}

// addSingleReplicaRead reads from one owner, without a context.
func (s *sceneBuilder) addSingleReplicaRead(at time.Duration, node int) {
	read := s.addOp(at, Read, node, 2)
	read.Client, read.Context, read.R, read.Timeout = s.client+1, NoContext, 1, s.between(50*time.Millisecond, time.Second)|1
}

// chooseMovingKey has the scene on a key of whose first three owners one leaves, if the next
// machine joins, and returns it and those that stay. None of them is the first machine,
// whose steward acts, if there is such a key.
func (s *sceneBuilder) chooseMovingKey() (leaving int, stay []int) {
	before := initialView(s.Nodes)
	next, err := before.Succeed(Members(s.Nodes + 1))
	if err != nil {
		panic(err) // the members are right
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

// buildParted has a cut last until its sides have removed each other, mostly, while clients
// write on both.
func (s *sceneBuilder) buildParted() {
	one := 1 + uint64(s.rng.IntN(1<<s.Nodes-2))
	sides := []uint64{one, 1<<s.Nodes - 1 - one}
	end := s.between(12*time.Second, 20*time.Second)
	s.addFault(0, end, SplitCluster, 0, 0).Seed = one
	for i, side := range sides {
		if i == 1 && s.rng.IntN(4) == 0 {
			break // it bears it
		}
		at, victims := s.between(6*time.Second, 9*time.Second), sides[1-i]
		if s.rng.IntN(4) == 0 {
			victims &= victims - 1 // all but one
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

// buildForked has both sides of a cut change the layout while clients write on both, and
// neither remove the other. Mostly a change is under way when the cut comes.
func (s *sceneBuilder) buildForked() {
	one := 1 + uint64(s.rng.IntN(1<<s.Nodes-2))
	sides := []uint64{one, 1<<s.Nodes - 1 - one}
	newcomer := s.Nodes
	parted := s.between(400*time.Millisecond, 1800*time.Millisecond)
	end := parted + s.between(3*time.Second, 12*time.Second)
	if s.rng.IntN(4) > 0 {
		s.addFault(0, 1, Join, newcomer, 0)
	}
	side := one
	if s.flipCoin() {
		side |= 1 << newcomer // the newcomer is on this side
	}
	s.addFault(parted, end, SplitCluster, 0, 0).Seed = side
	for i, members := range sides {
		for range 1 + s.rng.IntN(3) {
			at := s.between(parted, end)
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

// buildResized has the n of the bucket change a few times, at nodes that do not always reach the
// others, while clients go by it at all nodes. Sometimes the values have come to the new n
// before the next change.
func (s *sceneBuilder) buildResized() {
	s.Repairs.OldWrites = s.between(1200*time.Millisecond, 3*time.Second)
	end := s.between(2*time.Second, 12*time.Second)
	for range 1 + s.rng.IntN(4) {
		at := s.between(0, end)
		s.addFault(at, at+1, ChangeN, s.rng.IntN(s.Nodes), s.rng.IntN(s.Nodes))
		if s.flipCoin() {
			s.addFault(max(0, at-s.between(0, 100*time.Millisecond)), at+s.between(time.Millisecond, 3*time.Second), Isolate, s.rng.IntN(s.Nodes), 0)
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

// buildZoned cuts a zone off from the others, or some of it, while clients write and read
// in it and outside with quorums by zones.
func (s *sceneBuilder) buildZoned() {
	s.Zones = 2 + s.rng.IntN(2)
	unreachable := s.rng.IntN(s.Zones)
	end := s.between(500*time.Millisecond, 3*time.Second)
	for far := range s.Nodes {
		for near := range s.Nodes {
			if far%s.Zones == unreachable && near%s.Zones != unreachable && s.rng.IntN(4) > 0 {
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

// addZoneOp adds an operation on all nodes, through any of them.
func (s *sceneBuilder) addZoneOp(at time.Duration, kind OpKind, count coordinator.Count) *Op {
	o := s.addOp(at, kind, s.rng.IntN(s.Nodes), s.Nodes/2+1)
	o.N, o.R, o.ZoneQuorum = s.Nodes, o.W, count
	if count == coordinator.LocalQuorum {
		o.R, o.W = 1, 1
	}
	return o
}
