package sim

import (
	"time"
)

func (w *world) strikeNetwork(f Fault, m *machine) func() {
	n := w.net
	other := w.machines[f.Other]
	switch f.Kind {
	case Pause:
		n.held[m.id] = max(n.held[m.id], w.gate.now()+f.For)
		return nil
	case Cut:
		return n.cutting(link{m.id, other.id}, link{other.id, m.id})
	case CutOneWay:
		return n.cutting(link{m.id, other.id})
	case Isolate:
		var links []link
		for _, o := range w.machines {
			if o != m {
				links = append(links, link{m.id, o.id}, link{o.id, m.id})
			}
		}
		return n.cutting(links...)
	case Flap:
		return w.flapping(f, link{m.id, other.id}, link{other.id, m.id})
	case Loss:
		p := f.Size / 2
		n.loss = append(n.loss, &p)
		return func() { n.loss = remove(n.loss, &p) }
	case Duplication:
		p := f.Size
		n.twice = append(n.twice, &p)
		return func() { n.twice = remove(n.twice, &p) }
	case Lag:
		l := &lag{link{m.id, other.id}, time.Duration(f.Size * float64(longestLag))}
		n.lags = append(n.lags, l)
		return func() { n.lags = remove(n.lags, l) }
	default:
		d := time.Duration(f.Size * float64(300*time.Millisecond))
		n.slow = append(n.slow, &d)
		return func() { n.slow = remove(n.slow, &d) }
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
