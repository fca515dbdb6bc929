package node

import (
	"math"
	"time"

	"github.com/starling-kv/starling/internal/fdlimit"
	"github.com/starling-kv/starling/node/api/schema"
)

// LeastFiles is how many open files a node should be allowed: one with 1 GB of data and 500
// clients uses a quarter of them.
const LeastFiles = 4096

// usurpedFor is how long operators are told that another node came by the name of a member.
const usurpedFor = time.Hour

// machine returns how the machine is, and which members this node does not reach.
func (n *Node) machine() *schema.Machine {
	store := n.Store().Stats()
	m := &schema.Machine{
		Uptime:      time.Since(n.started).Seconds(),
		FilesNeeded: max(LeastFiles, 2*uint64(n.Store().Tables())), // the other half is for clients and compactions
		DiskFree:    store.Free, DiskLeast: n.Options().Storage.LowWater, Sync: store.Sync.Seconds(),
		ClockAhead: n.ClockOffset().Seconds(), CertificateFile: n.cfg.TLSCert, Unreached: n.links.unreached(),
		Deaf: n.gossip.Deaf(), Usurped: n.gossip.Usurped(usurpedFor),
	}
	files, err := fdlimit.Get()
	if err != nil {
		files = math.MaxInt32 // the start has logged that nobody knows
	}
	m.OpenFiles = min(files, math.MaxInt32) // a program in JavaScript reads larger numbers wrong
	if shown, err := n.shown.Get(nil); err == nil {
		m.CertificateEnd = shown.Leaf.NotAfter
	}
	return m
}
