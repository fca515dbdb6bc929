package membership

import (
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// pingTracker records when each node last acknowledged a UDP ping, in order to detect blocked UDP traffic.
// Memberlist hides that problem by falling back to TCP probes, but announcements then spread slowly, and a
// busy node may be declared dead. It implements [memberlist.PingDelegate].
type pingTracker struct {
	mu      sync.Mutex
	lastAck map[string]time.Time // by gossip name; initially the time at which the node joined
}

// AckPayload implements [memberlist.PingDelegate].
func (*pingTracker) AckPayload() []byte { return nil }

// NotifyPingComplete implements [memberlist.PingDelegate].
func (p *pingTracker) NotifyPingComplete(other *memberlist.Node, _ time.Duration, _ []byte) {
	p.recordAck(other.Name)
}

func (p *pingTracker) recordAck(gossipName string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lastAck == nil {
		p.lastAck = make(map[string]time.Time)
	}
	p.lastAck[gossipName] = time.Now()
}

// isSilent reports whether a node has not acknowledged a UDP ping for longer than limit.
func (p *pingTracker) isSilent(gossipName string, limit time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	last, known := p.lastAck[gossipName]
	return known && time.Since(last) > limit
}

// PeersWithoutUDP returns the names of the live nodes that have stopped acknowledging UDP pings. Memberlist
// pings one node per second, so the time allowed grows with the size of the cluster.
func (g *Gossip) Deaf() (names []string) {
	live := g.table.snapshot().livePeers()
	limit := 10*time.Second + 3*time.Duration(len(live))*time.Second
	for _, p := range live {
		if p.gossipName() != g.cfg.gossipName() && g.pings.isSilent(p.gossipName(), limit) {
			names = append(names, p.Name)
		}
	}
	return names
}
