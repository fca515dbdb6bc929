package sim

import (
	"time"
)

func (w *world) strikeNetwork(f Fault, m *machine) func() {
	n := w.net
	other := w.machines[f.Other]
	switch f.Kind {
	case Pause:
		n.pause(m.id, f.For)
		return nil
	case Cut:
		return n.cutting(link{from: m.id, to: other.id}, link{from: other.id, to: m.id})
	case CutOneWay:
		return n.cutting(link{from: m.id, to: other.id})
	case Isolate:
		var links []link
		for _, o := range w.machines {
			if o != m {
				links = append(links, link{from: m.id, to: o.id}, link{from: o.id, to: m.id})
			}
		}
		return n.cutting(links...)
	case Flap:
		return w.flapping(f, link{from: m.id, to: other.id}, link{from: other.id, to: m.id})
	case Loss:
		return n.addLoss(f.Size / 2)
	case Duplication:
		return n.addDuplication(f.Size)
	case Lag:
		return n.addLag(link{from: m.id, to: other.id}, time.Duration(f.Size*float64(longestLag)))
	default:
		return n.addDelay(time.Duration(f.Size * float64(300*time.Millisecond)))
	}
}

// flapping cuts links and heals them, again and again.
func (w *world) flapping(f Fault, links ...link) func() {
	period := f.For/8 + time.Millisecond
	var heal func()
	over := false
	var turn func()
	turn = func() {
		switch {
		case over:
			return
		case heal == nil:
			heal = w.net.cutting(links...)
		default:
			heal()
			heal = nil
		}
		w.gate.schedule(w.gate.now()+period, "flap "+f.String(), turn)
	}
	turn()
	return func() {
		over = true
		if heal != nil {
			heal()
		}
	}
}

func (w *world) strikeDisk(f Fault, m *machine) func() {
	d := m.disk
	switch f.Kind {
	case CommitError:
		d.FailCommit(1+int(f.Seed%3), errDisk)
		return nil
	case UnclearDisk:
		d.unclear.Store(true)
		return nil
	case SyncError:
		m.shaky = true
		d.FailSync(1+int(f.Seed%3), errDisk)
		return nil
	case Rot:
		w.rot(f, m)
		return nil
	case FullDisk:
		const vast = 1 << 40
		d.SetCapacity(vast)
		free, _ := d.Free() // of a memory disk never fails
		d.SetCapacity(vast - int(free) + int(f.Size*2*lowWater))
		return func() { d.SetCapacity(0) }
	default:
		slow := int64(f.Size * float64(time.Second))
		d.slow.Add(slow)
		return func() { d.slow.Add(-min(slow, d.slow.Load())) }
	}
}
