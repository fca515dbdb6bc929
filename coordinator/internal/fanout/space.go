package fanout

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Space says whether data may grow. Its methods must not block, and return a [kv.Error].
type Space interface {
	// CheckDisk returns an error if this node's free disk space is below its reserve.
	CheckDisk() error
	// CheckQuota returns an error if a bucket has reached the given multiple of its quota.
	CheckQuota(bucket string, multiple uint64) error
}

type unlimitedSpace struct{}

func (unlimitedSpace) CheckDisk() error { return nil }

func (unlimitedSpace) CheckQuota(string, uint64) error { return nil }

// fullPeerMemory is how long a replica counts as full after it has refused a write. The next write then finds out again.
const fullPeerMemory = 3 * time.Second

// fullPeers remembers the replicas that have refused a write because of a full disk.
type fullPeers struct {
	latest atomic.Pointer[time.Time] // of all refusals; nil on a healthy cluster
	byNode sync.Map                  // maps a node's id to the time of its latest refusal
}

func (f *fullPeers) isFull(id kv.NodeID) bool {
	stored, _ := f.byNode.Load(id)
	at, ok := stored.(time.Time)
	return ok && time.Since(at) < fullPeerMemory
}

// NoteFullDisk records that a replica has refused a write because its disk is full.
func (p *Pool) NoteFullDisk(id kv.NodeID) {
	now := time.Now()
	p.fullPeers.byNode.Store(id, now)
	p.fullPeers.latest.Store(&now)
}

var errReplicasFull = &kv.Error{
	Code: kv.CodeDiskFull, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the disk is full on too many replicas of the key: free some space on the nodes that `starling doctor` names",
}

// CheckDisks returns an error if this node's disk is full, or if full disks keep a write from reaching a majority. A home
// must refuse such a write even if it has space itself. Otherwise:
//
//  1. The home stores a push in its log, and the full replicas refuse it.
//  2. A pop arrives. The home must first commit the push, and the replicas take that from their reserve.
//  3. This repeats for every push, until the reserve is gone and pops fail too.
func (p *Pool) CheckDisks(pl *quorum.Plan) error {
	if err := p.Space.CheckDisk(); err != nil {
		return err
	}
	if at := p.fullPeers.latest.Load(); at == nil || time.Since(*at) >= fullPeerMemory {
		return nil
	}
	t, hasFull := pl.NewTally(quorum.Quorum), false
	for _, id := range t.Owners() {
		if isFull := p.fullPeers.isFull(id); isFull || p.IsUnreachable(id) {
			t.No(id, errReplicasFull)
			hasFull = hasFull || isFull
		}
	}
	if hasFull && t.Progress() == quorum.Lost {
		return errReplicasFull
	}
	return nil
}
