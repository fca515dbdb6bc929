package plan

import (
	"time"

	"github.com/starling-kv/starling/kv"
)

// buildCounted lets several clients change a counter and two hash fields through different nodes. It adds no
// faults to those of the plan.
func (s *sceneBuilder) buildCounted() {
	counts := 0
	for range 8 + s.rng.IntN(24) {
		kind := []OpKind{AddToCounter, AddToCounter, SetField, SetField, RemoveField, Query, Query, Query}[s.rng.IntN(8)]
		o := s.addOp(s.between(0, 3*time.Second), kind, s.rng.IntN(s.Nodes), 2)
		o.Client += s.rng.IntN(3)
		o.Context, o.Slot = NoContext, s.rng.IntN(HashFields)
		if kind == AddToCounter {
			o.Slot = counts % counterSlots
			counts++
		}
		if kind != Query {
			o.HasWriteID = s.flipCoin()
			o.Retry = o.HasWriteID && s.flipCoin()
		}
	}
	for range s.rng.IntN(3) {
		o := s.addOp(s.between(0, 3*time.Second), PutNumber, s.rng.IntN(s.Nodes), 2)
		o.Client, o.Context = o.Client+s.rng.IntN(3), NoContext
	}
}

// buildHomed lets clients increment a counter in a linearizable bucket, through all nodes. Meanwhile the
// key's replicas fail, most often the first one, which orders the writes. The bucket is made linearizable
// either before the first increment or in the middle of the run.
func (s *sceneBuilder) buildHomed() {
	s.HomedKey = s.key + 1
	layout := initialView(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(s.Plan.Key(s.key).Hash()))
	change := Fault{For: 1, Kind: EnableHomes, Node: s.rng.IntN(s.Nodes)}
	switched := s.rng.IntN(4) == 0
	if switched {
		change.At = s.start + s.between(0, 4*time.Second)
	} else {
		s.start += 100 * time.Millisecond
	}
	s.Faults = append(s.Faults, change)
	for range 6 + s.rng.IntN(14) {
		at := s.between(0, 8*time.Second)
		for client := range 3 {
			o := s.addOp(at+s.between(0, 8*time.Millisecond), Increment, s.rng.IntN(s.Nodes), 2)
			o.Client, o.Context, o.BucketDefaults, o.Timeout = o.Client+client, NoContext, true, s.between(time.Second, 5*time.Second)|1
			// Make half of the operations read the counter and write it back, instead of incrementing it.
			// That is safe only if the bucket is linearizable from the start. Otherwise the write could undo
			// a concurrent increment.
			if !switched && s.flipCoin() {
				o.Kind = TakeNumber
				continue
			}
			// Half of the increments get a write ID, which permits retries. None do if the bucket becomes
			// linearizable during the run, because a retry could then count twice.
			o.HasWriteID = !switched && s.flipCoin()
			o.Retry = o.HasWriteID && s.flipCoin()
		}
	}
	s.addOwnerFaults(owners[:3])
}

// buildListed lets clients push and pop list elements through all nodes, in a linearizable bucket, while the
// list's replicas fail.
func (s *sceneBuilder) buildListed() {
	s.HomedKey = s.key + 1
	layout := initialView(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(s.Plan.Key(s.key).Hash()))
	s.Faults = append(s.Faults, Fault{At: s.start, For: 1, Kind: EnableHomes, Node: s.rng.IntN(s.Nodes)})
	s.start += time.Second
	shift := func(at time.Duration) {
		for client := range 3 {
			o := s.addOp(at+s.between(0, 8*time.Millisecond), ChangeList, s.rng.IntN(s.Nodes), 2)
			o.Client, o.Context, o.BucketDefaults, o.Timeout = o.Client+client, NoContext, true, s.between(time.Second, 5*time.Second)|1
		}
	}
	for range 6 + s.rng.IntN(10) {
		shift(s.between(0, 8*time.Second))
	}
	for range 2 { // isolate or kill the replica that orders writes, in the middle of a list operation
		at := s.between(0, 7*time.Second)
		shift(at)
		at += s.between(0, 12*time.Millisecond)
		s.addFault(at, at+s.between(time.Second, 6*time.Second), []FaultKind{Isolate, Kill}[s.rng.IntN(2)], int(owners[0])-1, int(owners[1])-1)
	}
	s.addOwnerFaults(owners[:3])
}

// addOwnerFaults adds faults of the key's replicas, which may overlap. It wipes at most one disk.
func (s *sceneBuilder) addOwnerFaults(owners []kv.NodeID) {
	kinds := []FaultKind{Isolate, Cut, CutOneWay, Pause, Kill, Lag, SlowDisk, CommitError}
	if !s.bitRot && s.flipCoin() {
		at := s.between(0, 7*time.Second)
		s.addFault(at, at+s.between(time.Millisecond, time.Second), Wipe, int(owners[s.rng.IntN(3)])-1, 0)
	}
	for range 1 + s.rng.IntN(6) {
		at, victim := s.between(0, 7*time.Second), max(0, s.rng.IntN(5)-2)
		other := (victim + 1 + s.rng.IntN(2)) % 3
		s.addFault(at, at+s.between(20*time.Millisecond, 2*time.Second),
			kinds[s.rng.IntN(len(kinds))], int(owners[victim])-1, int(owners[other])-1)
	}
}
