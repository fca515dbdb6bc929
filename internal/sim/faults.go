package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/sim/check"
	"github.com/starling-kv/starling/internal/sim/plan"
	"github.com/starling-kv/starling/internal/sim/random"
	"github.com/starling-kv/starling/internal/sim/virtual"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport"
)

// scheduleFault schedules a fault and its end.
func (w *world) scheduleFault(f plan.Fault) {
	if f.Kind == plan.Rollback {
		m := w.machines[f.Node]
		w.sched.Schedule(w.zero+f.At-f.RollbackAge(), "backup of "+m.name, func() {
			if !m.newDirectory { // otherwise there is nothing yet
				m.snapshot, m.snapshotAt = m.disk.Clone(), w.history.NextSeq()
			}
		})
	}
	w.sched.Schedule(w.zero+f.At, f.String(), func() {
		h := &faultEnd{heal: w.injectFault(f)}
		w.heals = append(w.heals, h)
		w.sched.Schedule(w.zero+f.At+f.For, "end of "+f.String(), h.do)
	})
}

// injectFault makes the fault happen and returns what ends it, nil if it ends by
// itself.
func (w *world) injectFault(f plan.Fault) (heal func()) {
	m := w.machines[f.Node]
	switch f.Kind {
	case plan.Kill, plan.PowerCut, plan.Blackout, plan.Wipe, plan.Rollback, plan.ReplaceDisk:
		return w.injectCrash(f, m)
	case plan.StartReplaced:
		return w.startReplaced(m)
	case plan.SplitCluster:
		return w.splitCluster(f)
	case plan.StartGuest:
		w.startNewMachine(m)
		return nil
	case plan.ForceChange:
		w.forceChange(f)
		return nil
	case plan.ForceRemove:
		w.forceRemove(f)
		return nil
	case plan.ChangeN:
		w.changeN(f)
		return nil
	case plan.Backup:
		w.takePartitionBackup(f.Key - 1)
		return nil
	case plan.EnableHomes:
		w.enableHomes(f)
		return nil
	case plan.Cut, plan.CutOneWay, plan.Isolate, plan.Flap, plan.MessageLoss, plan.Duplication, plan.SlowNet, plan.Lag, plan.Pause:
		return w.injectNetworkFault(f, m)
	case plan.ClockJump:
		m.clock.offset.Add(clockJumpNanos(f))
		return nil
	case plan.ClockDrift:
		m.clock.drift.Store(int64((f.Size - 0.5) * 2e8)) // up to a tenth
		return func() { m.clock.drift.Store(0) }
	case plan.CommitError, plan.AmbiguousCommit, plan.SyncError, plan.FullDisk, plan.SlowDisk, plan.BitRot:
		return w.injectDiskFault(f, m)
	case plan.Join, plan.Leave, plan.RemoveMember, plan.ReplaceMember, plan.SetWeight, plan.CancelChange, plan.PauseChange:
		return w.startChange(f)
	}
	panic("unknown fault " + f.Kind)
}

// clockJumpNanos is how far the clock jumps, in nanoseconds: often seconds, at times years.
func clockJumpNanos(f plan.Fault) int64 {
	reach := []time.Duration{time.Second, time.Minute, 10 * time.Minute, 10 * 365 * 24 * time.Hour}[f.Seed%4]
	return int64((f.Size*2 - 1) * float64(reach))
}

func (w *world) injectCrash(f plan.Fault, m *machine) func() {
	struck := []*machine{m}
	if f.Kind == plan.Blackout {
		struck = w.machines
	}
	for _, m := range struck {
		m.downFaults++
		w.crashMachine(f, m)
	}
	return func() {
		for _, m := range struck {
			m.downFaults--
			w.restartMachine(m)
		}
	}
}

// crashMachine ends the process of a node in the way of the fault.
func (w *world) crashMachine(f plan.Fault, m *machine) {
	if slices.Contains([]plan.FaultKind{plan.Wipe, plan.ReplaceDisk, plan.Rollback}, f.Kind) && w.isLastMember(m) {
		f.Kind = plan.Kill // who removed all others and forgets it would wait for them for ever
	}
	switch f.Kind {
	case plan.Kill:
		m.crash(loseNothing, true)
	case plan.PowerCut, plan.Blackout:
		m.reboots++
		w.history.RecordLoss(m.name, check.DiskLoss{Unsynced: true})
		m.crash(memory.LoseSome(f.Seed), f.Size < 0.3)
	case plan.Wipe:
		w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
		m.crash(memory.LoseAll, true)
		m.disk.Disk, m.snapshot = memory.New(), nil
		m.newDirectory = m.replaced != nil // an empty directory is no later one unless it says so
	case plan.ReplaceDisk:
		w.replaceDisk(m)
	default: // Rollback
		if m.snapshot == nil {
			m.crash(memory.LoseAll, true)
			w.history.RecordLoss(m.name, check.DiskLoss{Unsynced: true})
			return
		}
		w.history.RecordLoss(m.name, check.DiskLoss{Unnoticed: !w.isRollbackDetectable(f), SnapshotAt: m.snapshotAt, Hinted: w.hintedWrites(m)})
		m.crash(memory.LoseAll, true)
		m.disk.Disk, m.snapshot = m.snapshot, nil
	}
}

// isLastMember reports whether there were other nodes, and all are gone for good.
func (w *world) isLastMember(m *machine) bool {
	gone := 0
	for _, o := range w.machines {
		switch {
		case o == m || o.starts == 0:
		case !o.isRemoved():
			return false
		default:
			gone++
		}
	}
	return gone > 0
}

// maxProgressDelay is how long a node may take to tell the others how far it has
// come: a chapter, a review of the keeper, and a call.
const maxProgressDelay = time.Second

// isRollbackDetectable reports whether a node must find out before it takes part that its
// disk was set back: the backup is old enough for it to have told all others
// since, and nothing has kept it from that.
func (w *world) isRollbackDetectable(f plan.Fault) bool {
	from := f.At - f.RollbackAge()
	return f.RollbackAge() >= maxProgressDelay && !slices.ContainsFunc(w.plan.Faults, func(o plan.Fault) bool {
		return o != f && o.At <= f.At && o.At+o.For >= from
	})
}

// restartMachine starts a node that nothing keeps down. A disk that cannot be written
// may keep it from starting; then it is tried again.
func (w *world) restartMachine(m *machine) {
	if m.downFaults > 0 || m.process != nil || m.notAdded {
		return
	}
	m.writtenOff = false // whatever kept it down, it is back
	slow := m.disk.CommitTime.Swap(0)
	defer m.disk.CommitTime.Store(slow)
	err := m.start()
	if errors.Is(err, transport.ErrGone) {
		m.writtenOff = true // it would go on as a new node, if somebody wanted it back
		return
	}
	if err != nil {
		w.sched.Schedule(w.sched.Now()+100*time.Millisecond, "start "+m.name, func() { w.restartMachine(m) })
	}
}

// maxLag is how late a message may come that is held up by a link.
const maxLag = 3 * time.Second

func (w *world) injectNetworkFault(f plan.Fault, m *machine) func() {
	n := w.net
	other := w.machines[f.Other]
	switch f.Kind {
	case plan.Pause:
		n.Pause(m.id, f.For)
		return nil
	case plan.Cut:
		return n.Cut(virtual.Link{From: m.id, To: other.id}, virtual.Link{From: other.id, To: m.id})
	case plan.CutOneWay:
		return n.Cut(virtual.Link{From: m.id, To: other.id})
	case plan.Isolate:
		var links []virtual.Link
		for _, o := range w.machines {
			if o != m {
				links = append(links, virtual.Link{From: m.id, To: o.id}, virtual.Link{From: o.id, To: m.id})
			}
		}
		return n.Cut(links...)
	case plan.Flap:
		return w.startFlapping(f, virtual.Link{From: m.id, To: other.id}, virtual.Link{From: other.id, To: m.id})
	case plan.MessageLoss:
		return n.AddLoss(f.Size / 2)
	case plan.Duplication:
		return n.AddDuplication(f.Size)
	case plan.Lag:
		return n.AddLag(virtual.Link{From: m.id, To: other.id}, time.Duration(f.Size*float64(maxLag)))
	default:
		return n.AddDelay(time.Duration(f.Size * float64(300*time.Millisecond)))
	}
}

// startFlapping cuts links and heals them, again and again.
func (w *world) startFlapping(f plan.Fault, links ...virtual.Link) func() {
	period := f.For/8 + time.Millisecond
	var heal func()
	over := false
	var turn func()
	turn = func() {
		switch {
		case over:
			return
		case heal == nil:
			heal = w.net.Cut(links...)
		default:
			heal()
			heal = nil
		}
		w.sched.Schedule(w.sched.Now()+period, "flap "+f.String(), turn)
	}
	turn()
	return func() {
		over = true
		if heal != nil {
			heal()
		}
	}
}

func (w *world) injectDiskFault(f plan.Fault, m *machine) func() {
	d := m.disk
	switch f.Kind {
	case plan.CommitError:
		d.FailCommit(1+int(f.Seed%3), virtual.ErrDisk)
		return nil
	case plan.AmbiguousCommit:
		d.FailAfterCommit.Store(true)
		return nil
	case plan.SyncError:
		m.syncFailed = true
		d.FailSync(1+int(f.Seed%3), virtual.ErrDisk)
		return nil
	case plan.BitRot:
		w.injectBitRot(f, m)
		return nil
	case plan.FullDisk:
		const vast = 1 << 40
		d.SetCapacity(vast)
		free, _ := d.Free() // of a memory disk never fails
		d.SetCapacity(vast - int(free) + int(f.Size*2*lowWater))
		return func() { d.SetCapacity(0) }
	default:
		slow := int64(f.Size * float64(time.Second))
		d.CommitTime.Add(slow)
		return func() { d.CommitTime.Add(-min(slow, d.CommitTime.Load())) }
	}
}

// replaceDisk gives a node an empty directory that takes the place of the old one,
// and keeps that as a machine of its own.
func (w *world) replaceDisk(m *machine) {
	w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
	m.crash(loseNothing, true)
	former := &machine{
		w: w, index: m.index, id: m.id, name: m.name + "'", disk: virtual.NewDisk(random.Mix(m.disk.Seed, 1)), bound: m.bound,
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
				w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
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

// splitCluster cuts the nodes of the seed's bits off from all others.
func (w *world) splitCluster(f plan.Fault) (heal func()) {
	var links []virtual.Link
	for _, a := range w.machines {
		for _, b := range w.machines {
			if f.Includes(a.index) != f.Includes(b.index) {
				links = append(links, virtual.Link{From: a.id, To: b.id})
			}
		}
	}
	return w.net.Cut(links...)
}
