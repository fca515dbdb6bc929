package sim

import (
	"slices"
	"time"
)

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
	back := parted + DetectionTime + s.between(0, time.Second) // who is asked is not waited for then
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
