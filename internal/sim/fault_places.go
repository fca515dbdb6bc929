package sim

import (
	"time"
)

func (w *world) injectNetworkFault(f Fault, m *machine) func() {
	n := w.net
	other := w.machines[f.Other]
	switch f.Kind {
	case Pause:
		n.Pause(m.id, f.For)
		return nil
	case Cut:
		return n.Cut(Link{From: m.id, To: other.id}, Link{From: other.id, To: m.id})
	case CutOneWay:
		return n.Cut(Link{From: m.id, To: other.id})
	case Isolate:
		var links []Link
		for _, o := range w.machines {
			if o != m {
				links = append(links, Link{From: m.id, To: o.id}, Link{From: o.id, To: m.id})
			}
		}
		return n.Cut(links...)
	case Flap:
		return w.startFlapping(f, Link{From: m.id, To: other.id}, Link{From: other.id, To: m.id})
	case MessageLoss:
		return n.AddLoss(f.Size / 2)
	case Duplication:
		return n.AddDuplication(f.Size)
	case Lag:
		return n.AddLag(Link{From: m.id, To: other.id}, time.Duration(f.Size*float64(maxLag)))
	default:
		return n.AddDelay(time.Duration(f.Size * float64(300*time.Millisecond)))
	}
}

// startFlapping cuts links and heals them, again and again.
func (w *world) startFlapping(f Fault, links ...Link) func() {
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

func (w *world) injectDiskFault(f Fault, m *machine) func() {
	d := m.disk
	switch f.Kind {
	case CommitError:
		d.FailCommit(1+int(f.Seed%3), ErrDisk)
		return nil
	case AmbiguousCommit:
		d.FailAfterCommit.Store(true)
		return nil
	case SyncError:
		m.syncFailed = true
		d.FailSync(1+int(f.Seed%3), ErrDisk)
		return nil
	case BitRot:
		w.injectBitRot(f, m)
		return nil
	case FullDisk:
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
