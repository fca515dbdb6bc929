package sim

import (
	"slices"
	"time"
)

// Scenes in which a new machine takes over from an owner of the key, each made for one
// rule of changes.

// guest has a node that is no member, and to which nobody tells the layouts, serve reads
// after the owners have changed. It reaches the former owner alone of those that it knows.
func (s *stage) guest() {
	leaves, stay := s.shifted()
	comes, guest := s.Nodes, s.Nodes+1
	s.fault(0, 1, Visit, guest, 0)
	s.op(10*time.Millisecond, Write, stay[0], 3)
	s.fault(50*time.Millisecond, 51*time.Millisecond, Join, comes, 0)
	changed := s.between(2*time.Second, 4*time.Second)
	end := changed + 2*time.Second
	for at := changed; at < end; at += s.between(100*time.Millisecond, 300*time.Millisecond) {
		s.op(at, Write, stay[s.rng.IntN(2)], 3)
	}
	for _, to := range stay {
		s.fault(changed, end, Cut, guest, to)
	}
	for at := changed; at < end; at += s.between(50*time.Millisecond, 200*time.Millisecond) {
		s.peek(at, guest)
	}
	s.peek(end, leaves)
}

// stuck has the newcomer have no room for its copy, while the steward hears from it too
// late. All writes wait for all owners, so that one owner is enough to read.
func (s *stage) stuck() {
	_, stay := s.shifted()
	comes := s.Nodes
	s.op(10*time.Millisecond, Write, stay[0], 3)
	s.fault(50*time.Millisecond, 51*time.Millisecond, Join, comes, 0)
	full, end := s.between(50*time.Millisecond, 100*time.Millisecond), s.between(20*time.Second, 32*time.Second)
	s.fault(full, end, FullDisk, comes, 0).Size = 0.45 // facts still have room
	s.fault(s.between(200*time.Millisecond, time.Second), end, Flap, 0, comes)
	for at := end / 4; at < end; at += s.between(100*time.Millisecond, time.Second) {
		s.peek(at, comes)
	}
}

// surplus has the former owner and the new one alone take writes, after the others have
// merged what these had. The old layout waits to retire for the first machine, which is
// down. Once that is back, the new owner loses its disk.
func (s *stage) surplus() {
	leaves, stay := s.shifted()
	comes := s.Nodes
	s.fault(0, 1, Join, comes, 0)
	parted := s.between(2*time.Second, 4*time.Second)
	back := parted + deafAfter + s.between(0, time.Second) // who is asked is not waited for then
	loss := back + s.between(500*time.Millisecond, 4*time.Second)
	s.fault(s.between(700*time.Millisecond, time.Second), back, Kill, 0, comes)
	s.part(parted, loss+time.Second, stay, []int{leaves, comes})
	for at := parted; at < back; at += s.between(200*time.Millisecond, time.Second) {
		s.op(at, Write, leaves, 1).Timeout = s.between(100*time.Millisecond, 500*time.Millisecond) | 1
	}
	s.fault(loss, loss+s.between(time.Millisecond, 500*time.Millisecond), Wipe, comes, leaves)
}

// peek reads from one owner, without a context.
func (s *stage) peek(at time.Duration, node int) {
	read := s.op(at, Read, node, 2)
	read.Client, read.Context, read.R, read.Timeout = s.client+1, NoContext, 1, s.between(50*time.Millisecond, time.Second)|1
}

// shifted has the scene on a key of whose first three owners one leaves, if the next
// machine joins, and returns it and those that stay. None of them is the first machine,
// whose steward acts, if there is such a key.
func (s *stage) shifted() (leaves int, stay []int) {
	before := viewOf(s.Nodes)
	next, err := before.Succeed(membersOf(s.Nodes + 1))
	if err != nil {
		panic(err) // the members are right
	}
	for tries := range 32 {
		p := next.Partition(keyOf(s.key).Hash())
		was, is := before.Newest().Owners(p)[:3], next.Owners(p)[:3]
		leaves, stay = -1, nil
		for _, id := range was {
			if slices.Contains(is, id) {
				stay = append(stay, int(id)-1)
			} else {
				leaves = int(id) - 1
			}
		}
		if len(stay) == 2 && (leaves != 0 && !slices.Contains(stay, 0) || tries >= 24) {
			break
		}
		s.key++
		s.Keys++
	}
	return leaves, stay
}
