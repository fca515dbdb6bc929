package sim

import (
	"slices"
	"time"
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
		asked, end = end+DetectionTime, end+2*DetectionTime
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
