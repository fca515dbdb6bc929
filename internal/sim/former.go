package sim

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/node/storage/memory"
)

// replace gives a node an empty directory that takes the place of the old one,
// and keeps that as a machine of its own.
func (w *world) replace(m *machine) {
	w.history.lossy(m.name, loss{owed: w.owed(m)})
	m.crash(loseNothing, true)
	former := &machine{
		w: w, index: m.index, id: m.id, name: m.name + "'", disk: newDisk(mix(m.disk.seed, 1)), bound: m.bound,
		starts: m.starts + 1000, reboots: m.reboots,
	}
	former.clock.begun = m.clock.begun
	former.disk.Disk, m.disk.Disk = m.disk.Disk, memory.New()
	m.former, m.backup, m.arriving, m.tookPart = former, nil, true, false
}

// startFormer starts the directory that was replaced, at another address. It must
// never take part.
func (w *world) startFormer(m *machine) func() {
	former := m.former
	if former == nil || !m.tookPart && (m.process == nil || !m.process.TakesPart()) {
		return nil // until the new one has taken part, nobody need have heard of it
	}
	former.disk.heal()
	w.must(former.start())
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
		w.gate.schedule(w.gate.now()+20*time.Millisecond, "look at "+former.name, look)
	}
	look()
	return func() {
		over = true
		former.crash(loseNothing, true)
	}
}

// quit ends a process that says that it must not go on.
func (m *machine) quit(start int, why error) {
	m.w.gate.post(m.name+" quits", func(uint64) {
		m.w.gate.schedule(m.w.gate.now(), m.name+" quits", func() {
			if m.process == nil || m.starts != start {
				return
			}
			m.w.gate.notef("%s: %v", m.name, why)
			gone := m.isGone()
			w := m.w
			if gone && (m.removed || w.history.parted) { // it may have come back and taken writes since
				w.history.lossy(m.name, loss{owed: w.owed(m)})
			}
			if gone && w.history.parted {
				w.history.united = w.history.moment()
			}
			m.crash(loseNothing, true)
			if gone {
				return
			}
			// Whose disk has failed cannot remember which directory is the later one.
			if m.w.machines[m.index] == m && !slices.ContainsFunc(m.w.machines, (*machine).failed) {
				m.w.violatef("identity", "%s had to end: %v", m.name, why)
			}
		})
	})
}

// replaced has a node lose its directory, an empty one take its place, and the old
// one start again elsewhere, perhaps while the new one is down. Then the old one is
// asked for what it cannot know, together with an owner that missed it.
func (s *stage) replaced() {
	cast := s.owners()
	victim, behind, away := cast[0], cast[1], cast[2]
	s.op(10*time.Millisecond, Write, away, 2)
	loss := s.between(20*time.Millisecond, 300*time.Millisecond)
	back := loss + s.between(time.Millisecond, 200*time.Millisecond)
	s.fault(loss, back, Replace, victim, away)
	again := back + s.between(500*time.Millisecond, 3*time.Second)
	end := again + s.between(8*time.Second, 12*time.Second)
	s.fault(again, end, Former, victim, away)
	if s.flip() {
		s.fault(again-time.Millisecond, again+s.between(time.Millisecond, 5*time.Second), Kill, victim, away)
	}
	missed := again + s.between(time.Second, 6*time.Second)
	swap := missed + 100*time.Millisecond
	s.fault(missed, swap, Isolate, behind, away)
	s.op(missed+10*time.Millisecond, Write, away, 2)
	s.fault(swap, end, Isolate, away, behind)
	for at := swap; at < end; at += s.between(100*time.Millisecond, 500*time.Millisecond) {
		read := s.op(at, Read, victim, 2)
		read.Former, read.Context, read.Timeout = true, NoContext, s.between(50*time.Millisecond, 500*time.Millisecond)|1
	}
}
