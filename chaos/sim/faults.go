package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport"
)

// scheduleFault schedules the beginning and the end of a fault. For a rollback, it also schedules the disk
// snapshot.
func (w *world) scheduleFault(f plan.Fault) {
	if f.Kind == plan.Rollback {
		m := w.machines[f.Node]
		w.sched.Schedule(w.zero+f.At-f.RollbackAge(), "backup of "+m.name, func() {
			if !m.newDirectory { // a data directory that has never been started has nothing to snapshot
				m.snapshot, m.snapshotAt = m.disk.Clone(), w.history.NextSeq()
			}
		})
	}
	w.sched.Schedule(w.zero+f.At, f.String(), func() {
		h := &faultEnd{heal: w.injectFault(f)}
		w.updateConditions()
		w.heals = append(w.heals, h)
		w.sched.Schedule(w.zero+f.At+f.For, "end of "+f.String(), h.do)
	})
}

// injectFault starts a fault. It returns a function that ends the fault, or nil if there is nothing to end.
func (w *world) injectFault(f plan.Fault) (heal func()) {
	m := w.machines[f.Node]
	switch f.Kind {
	case plan.Kill, plan.Outage, plan.PowerCut, plan.Blackout, plan.Wipe, plan.Rollback, plan.ReplaceDisk:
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
		w.backUpKey(f.Key - 1)
		return nil
	case plan.EnableHomes:
		w.enableHomes(f)
		return nil
	case plan.Cut, plan.CutOneWay, plan.Isolate, plan.Flap, plan.MessageLoss, plan.Duplication, plan.SlowNet, plan.Lag, plan.Pause, plan.Stall:
		return w.injectNetworkFault(f, m)
	case plan.ClockJump:
		m.clock.offset.Add(clockJumpNanos(f))
		return nil
	case plan.ClockDrift:
		m.clock.drift.Store(int64((f.Size - 0.5) * 2e8)) // up to 10% fast or slow
		return func() { m.clock.drift.Store(0) }
	case plan.CommitError, plan.AmbiguousCommit, plan.SyncError, plan.FullDisk, plan.SlowDisk, plan.BitRot:
		return w.injectDiskFault(f, m)
	case plan.Join, plan.Leave, plan.RemoveMember, plan.ReplaceMember, plan.SetWeight, plan.CancelChange, plan.PauseChange,
		plan.JoinGuests, plan.MoveReplicas:
		return w.startChange(f)
	}
	panic("unknown fault " + f.Kind)
}

// clockJumpNanos returns how far a clock jumps forward or backward, in nanoseconds. f.Seed selects the
// maximum distance: a second, a minute, ten minutes or ten years. f.Size selects a value within that range.
func clockJumpNanos(f plan.Fault) int64 {
	reach := []time.Duration{time.Second, time.Minute, 10 * time.Minute, 10 * 365 * 24 * time.Hour}[f.Seed%4]
	return int64((f.Size*2 - 1) * float64(reach))
}

// injectCrash crashes m, or all machines in a blackout. The returned function restarts them.
func (w *world) injectCrash(f plan.Fault, m *machine) func() {
	victims := []*machine{m}
	if f.Kind == plan.Blackout {
		victims = w.machines
	}
	for _, m := range victims {
		m.downFaults++
		w.crashMachine(f, m)
	}
	return func() {
		for _, m := range victims {
			m.downFaults--
			w.restartMachine(m)
		}
	}
}

// crashMachine crashes a machine's process, and damages its disk as the fault requires.
func (w *world) crashMachine(f plan.Fault, m *machine) {
	if slices.Contains([]plan.FaultKind{plan.Wipe, plan.ReplaceDisk, plan.Rollback}, f.Kind) && w.isLastMember(m) {
		// Keep the disk of the cluster's last member. Without its disk, the node would not know that the
		// others were removed, and would wait for them forever.
		f.Kind = plan.Kill
	}
	switch f.Kind {
	case plan.Kill, plan.Outage:
		m.crash(loseNothing, true)
	case plan.PowerCut, plan.Blackout:
		m.reboots++
		w.history.RecordLoss(m.name, check.DiskLoss{Unsynced: true})
		m.crash(memory.LoseSome(f.Seed), f.Size < 0.3)
	case plan.Wipe:
		w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
		m.crash(memory.LoseAll, true)
		m.disk.Disk, m.snapshot = memory.New(), nil
		// If the node's data directory was replaced earlier, a later fault may start a process on the old
		// one. Register the empty disk as a replacement too, so that the cluster prefers it to the old
		// directory.
		m.newDirectory = m.replaced != nil
	case plan.ReplaceDisk:
		w.replaceDisk(m)
	default: // plan.Rollback: restore an older snapshot of the disk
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

// isLastMember reports whether the cluster had other nodes and all of them have been removed.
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

// isRollbackDetectable reports whether the cluster must detect the disk rollback f before the node serves
// requests again. The rollback must go back by at least plan.MaxProgressDelay, so that the other nodes know of a
// later state of the disk. No other fault may have been active during that period.
func (w *world) isRollbackDetectable(f plan.Fault) bool {
	from := f.At - f.RollbackAge()
	return f.RollbackAge() >= plan.MaxProgressDelay && !slices.ContainsFunc(w.plan.Faults, func(o plan.Fault) bool {
		return o != f && o.At <= f.At && o.At+o.For >= from
	})
}

// restartMachine starts a machine's process, unless it is running or a fault keeps it down. If the start
// fails, for example on a disk that cannot be written, it is retried.
func (w *world) restartMachine(m *machine) {
	if m.downFaults > 0 || m.process != nil || m.notAdded {
		return
	}
	m.writtenOff = false // a machine that restarts no longer counts as permanently lost
	slow := m.disk.CommitTime.Swap(0)
	defer m.disk.CommitTime.Store(slow)
	err := m.start()
	if errors.Is(err, transport.ErrGone) {
		m.writtenOff = true // a removed node can only return under a new identity
		return
	}
	if err != nil {
		w.sched.Schedule(w.sched.Now()+100*time.Millisecond, "start "+m.name, func() { w.restartMachine(m) })
	}
}

// maxLag is the longest delay that a Lag fault adds to a message.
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
	case plan.Isolate, plan.Stall:
		var links []virtual.Link
		for _, o := range w.machines {
			if o != m {
				links = append(links, virtual.Link{From: m.id, To: o.id}, virtual.Link{From: o.id, To: m.id})
			}
		}
		if f.Kind == plan.Stall {
			return n.Stall(links...)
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

// startFlapping cuts and heals links repeatedly, until the returned function is called.
func (w *world) startFlapping(f plan.Fault, links ...virtual.Link) func() {
	period := f.For/8 + time.Millisecond
	var heal func()
	finished := false
	var toggle func()
	toggle = func() {
		switch {
		case finished:
			return
		case heal == nil:
			heal = w.net.Cut(links...)
			w.updateConditions()
		default:
			heal()
			heal = nil
		}
		w.sched.Schedule(w.sched.Now()+period, "flap "+f.String(), toggle)
	}
	toggle()
	return func() {
		finished = true
		if heal != nil {
			heal()
		}
	}
}

func (w *world) injectDiskFault(f plan.Fault, m *machine) func() {
	d := m.disk
	lasts := time.Hour // an injected error or a flipped bit may surface at any later time
	if f.Kind == plan.FullDisk || f.Kind == plan.SlowDisk {
		lasts = f.For + 2*time.Second // the node must finish its slow commit, or measure its free space again
	}
	m.diskFaultUntil = max(m.diskFaultUntil, w.sched.Now()+lasts)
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
		free, _ := d.Free() // Free never fails on a memory disk
		d.SetCapacity(vast - int(free) + int(f.Size*2*lowWater))
		return func() { d.SetCapacity(0) }
	default:
		slow := int64(f.Size * float64(time.Second))
		d.CommitTime.Add(slow)
		return func() { d.CommitTime.Add(-min(slow, d.CommitTime.Load())) }
	}
}

// replaceDisk crashes a node and gives it an empty data directory. The old directory is kept as a separate
// machine, m.replaced.
func (w *world) replaceDisk(m *machine) {
	w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
	m.crash(loseNothing, true)
	old := &machine{
		w: w, index: m.index, id: m.id, name: m.name + "'", disk: virtual.NewDisk(random.Mix(m.disk.Seed, 1)), bound: m.bound,
		starts: m.starts + 1000, reboots: m.reboots,
	}
	old.clock.start = m.clock.start
	old.disk.Disk, m.disk.Disk = m.disk.Disk, memory.New()
	m.replaced, m.snapshot, m.newDirectory, m.hasParticipated = old, nil, true, false
	m.replacedAt = w.history.NextSeq()
}

// startReplaced starts a second process on the data directory that was replaced, at another address. It
// reports a violation if that process ever serves as a member.
func (w *world) startReplaced(m *machine) func() {
	old := m.replaced
	if old == nil || !m.hasParticipated && (m.process == nil || !m.process.IsAdmitted()) {
		// The node has not yet served from its new data directory, so the cluster may still accept the old
		// one. There is nothing to check, so skip the fault.
		return nil
	}
	old.disk.EndFaults()
	w.checkDiskError(old.start())
	finished, forgotten := false, false
	var poll func()
	poll = func() {
		if finished || old.process == nil {
			return
		}
		// A member may confirm the old directory's start, and only then learn of the replacement again.
		forgotten = forgotten || w.isReplacementForgotten(m)
		if old.process.IsAdmitted() {
			if forgotten {
				old.crash(loseNothing, true)
			} else {
				w.violatef("identity", "the replaced data directory of %s serves as a member", m.name)
			}
			return
		}
		w.sched.Schedule(w.sched.Now()+20*time.Millisecond, "look at "+old.name, poll)
	}
	poll()
	return func() {
		finished = true
		old.crash(loseNothing, true)
	}
}

// isReplacementForgotten reports whether another node has lost its disk since m got a new data directory, and no
// running node knows of that directory any more. The cluster then cannot recognize the old one.
func (w *world) isReplacementForgotten(m *machine) bool {
	generation := m.replaced.process.Tracker().Generation()
	lost := func(o *machine) bool { return o != m && w.history.HasLostDiskSince(o.name, m.replacedAt) }
	knows := func(o *machine) bool { return o.process != nil && o.process.Tracker().IsReplaced(m.id, generation) }
	return slices.ContainsFunc(w.machines, lost) && !slices.ContainsFunc(w.machines, knows)
}

// mayYieldToReplaced reports whether a process on m's old data directory is running, and may be connected to a node that
// does not know of the replacement. Until m's directory has registered, that node rejects m like any second process with the
// same ID.
func (w *world) mayYieldToReplaced(m *machine) bool {
	if m.replaced == nil || m.replaced.process == nil || m.process.Tracker().Generation() != recovery.PendingGeneration {
		return false
	}
	generation := m.replaced.process.Tracker().Generation()
	return slices.ContainsFunc(w.machines, func(o *machine) bool {
		return o != m && o.process != nil && !o.process.Tracker().IsReplaced(m.id, generation)
	})
}

// isExitAllowed reports whether a process may exit for the given reason although its node was not removed.
func (w *world) isExitAllowed(m *machine, why error) bool {
	isReplaced := w.machines[m.index] != m
	// A node with a failed disk cannot save the fact that a peer has a new data directory, and so may mistake the
	// peer's new process for an outdated one and make it exit.
	hasDiskFailed := slices.ContainsFunc(w.machines, (*machine).hasDiskFailure)
	return isReplaced || hasDiskFailed || errors.Is(why, recovery.ErrOtherProcess) && w.mayYieldToReplaced(m)
}

// handleQuit stops a process that has asked to exit, and reports a violation if it had no good reason.
func (m *machine) handleQuit(start int, why error) {
	m.w.sched.Post(m.name+" quits", func(uint64) {
		m.w.sched.Schedule(m.w.sched.Now(), m.name+" quits", func() {
			if m.process == nil || m.starts != start {
				return
			}
			m.w.sched.Tracef("%s: %v", m.name, why)
			gone := m.isRemoved()
			w := m.w
			// A removed node may have acknowledged writes before it learned of its removal. Its copies of
			// those writes leave the cluster with it, so tell the checker about a data loss.
			if gone && (m.removalRequested || w.history.SplitBrain) {
				w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
			}
			if gone && w.history.SplitBrain {
				w.history.ReunitedAt = w.history.NextSeq()
				m.writtenOff = m.writtenOff || w.hasSurvivorUnawareOf(m)
			}
			if !gone && !w.isExitAllowed(m, why) {
				w.violatef("identity", "%s exited unexpectedly: %v", m.name, why)
			}
			m.crash(loseNothing, true)
		})
	})
}

// splitCluster partitions the machines in the bit mask f.Seed from all others.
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
