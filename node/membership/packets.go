package membership

import (
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// pingTracker records when each node last acknowledged a UDP ping, in order to detect blocked UDP traffic.
// Memberlist hides that problem by falling back to TCP probes, but announcements then spread slowly, and a
// busy node may be declared dead. It implements [memberlist.PingDelegate].
type packets struct {
	mu       sync.Mutex
	answered map[string]time.Time // by gossip name; initially the time at which the node joined
}

// AckPayload implements [memberlist.PingDelegate].
func (*packets) AckPayload() []byte { return nil }

// NotifyPingComplete implements [memberlist.PingDelegate].
func (p *packets) NotifyPingComplete(other *memberlist.Node, _ time.Duration, _ []byte) {
	p.note(other.Name)
}

func (p *packets) note(handle string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.answered == nil {
		p.answered = make(map[string]time.Time)
	}
	p.answered[handle] = time.Now()
}

// isSilent reports whether a node has not acknowledged a UDP ping for longer than limit.
func (p *packets) silent(handle string, most time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	last, known := p.answered[handle]
	return known && time.Since(last) > most
}

// PeersWithoutUDP returns the names of the live nodes that have stopped acknowledging UDP pings. Memberlist
// pings one node per second, so the time allowed grows with the size of the cluster.
func (g *Gossip) Deaf() (names []string) {
	live := g.table.roster().live()
	most := 10*time.Second + 3*time.Duration(len(live))*time.Second
	for _, p := range live {
		if p.handle() != g.cfg.handle() && g.packets.silent(p.handle(), most) {
			names = append(names, p.Name)
		}
	}
	return names
}
