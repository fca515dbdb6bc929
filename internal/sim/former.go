package sim

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/node/storage/memory"
)

// replaceDisk gives a node an empty directory that takes the place of the old one,
// and keeps that as a machine of its own.
func (w *world) replaceDisk(m *machine) {
	w.history.RecordLoss(m.name, DiskLoss{Hinted: w.hintedWrites(m)})
	m.crash(loseNothing, true)
	former := &machine{
		w: w, index: m.index, id: m.id, name: m.name + "'", disk: NewDisk(Mix(m.disk.Seed, 1)), bound: m.bound,
		starts: m.starts + 1000, reboots: m.reboots,
	}
	former.clock.start = m.clock.start
	former.disk.Disk, m.disk.Disk = m.disk.Disk, memory.New()
	m.replaced, m.snapshot, m.newDirectory, m.hasParticipated = former, nil, true, false
}

// startReplaced starts the directory that was replaced, at another address. It must
// never take part.
func (w *world) startReplaced(m *machine) func() {
	former := m.replaced
	if former == nil || !m.hasParticipated && (m.process == nil || !m.process.TakesPart()) {
		return nil // until the new one has taken part, nobody need have heard of it
	}
	former.disk.EndFaults()
	w.checkDiskError(former.start())
	over := false
	var look func()
	look = func() {
		if over || former.process == nil {
			return
		}
		if former.process.TakesPart() {
			w.violatef("identity", "the directory of %s that was replaced takes part", m.name)
			return
		}
		w.sched.Schedule(w.sched.Now()+20*time.Millisecond, "look at "+former.name, look)
	}
	look()
	return func() {
		over = true
		former.crash(loseNothing, true)
	}
}

// handleQuit ends a process that says that it must not go on.
func (m *machine) handleQuit(start int, why error) {
	m.w.sched.Post(m.name+" quits", func(uint64) {
		m.w.sched.Schedule(m.w.sched.Now(), m.name+" quits", func() {
			if m.process == nil || m.starts != start {
				return
			}
			m.w.sched.Tracef("%s: %v", m.name, why)
			gone := m.isRemoved()
			w := m.w
			if gone && (m.removalRequested || w.history.SplitBrain) { // it may have come back and taken writes since
				w.history.RecordLoss(m.name, DiskLoss{Hinted: w.hintedWrites(m)})
			}
			if gone && w.history.SplitBrain {
				w.history.ReunitedAt = w.history.NextSeq()
			}
			m.crash(loseNothing, true)
			if gone {
				return
			}
			// Whose disk has failed cannot remember which directory is the later one.
			if m.w.machines[m.index] == m && !slices.ContainsFunc(m.w.machines, (*machine).hasDiskFailure) {
				m.w.violatef("identity", "%s had to end: %v", m.name, why)
			}
		})
	})
}

// buildReplaced has a node lose its directory, an empty one take its place, and the old
// one start again elsewhere, perhaps while the new one is down. Then the old one is
// asked for what it cannot know, together with an owner that missed it.
func (s *sceneBuilder) buildReplaced() {
	owners := s.shuffledOwners()
	victim, behind, unreachable := owners[0], owners[1], owners[2]
	s.addOp(10*time.Millisecond, Write, unreachable, 2)
	loss := s.between(20*time.Millisecond, 300*time.Millisecond)
	back := loss + s.between(time.Millisecond, 200*time.Millisecond)
	s.addFault(loss, back, ReplaceDisk, victim, unreachable)
	again := back + s.between(500*time.Millisecond, 3*time.Second)
	end := again + s.between(8*time.Second, 12*time.Second)
	s.addFault(again, end, StartReplaced, victim, unreachable)
	if s.flipCoin() {
		s.addFault(again-time.Millisecond, again+s.between(time.Millisecond, 5*time.Second), Kill, victim, unreachable)
	}
	missed := again + s.between(time.Second, 6*time.Second)
	swap := missed + 100*time.Millisecond
	s.addFault(missed, swap, Isolate, behind, unreachable)
	s.addOp(missed+10*time.Millisecond, Write, unreachable, 2)
	s.addFault(swap, end, Isolate, unreachable, behind)
	for at := swap; at < end; at += s.between(100*time.Millisecond, 500*time.Millisecond) {
		read := s.addOp(at, Read, victim, 2)
		read.AtReplaced, read.Context, read.Timeout = true, NoContext, s.between(50*time.Millisecond, 500*time.Millisecond)|1
	}
}
