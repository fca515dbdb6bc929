package node

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
)

// consoleService supplies the cluster-wide data that the web console shows. It implements [admin.Overview].
type consoleService struct {
	*Node
	*history
}

const (
	// statusTimeout limits the wait for another node's status, so that one paused node does not delay the
	// replies of the others.
	statusTimeout = time.Second
	// adminIdleTimeout is how long an idle connection to another node's admin API stays open. It is longer
	// than the console's refresh interval.
	adminIdleTimeout = 30 * time.Second
)

// QueryNodes sends a GET request to the admin API of every other live node, and returns the replies or errors by
// node name.
func (o consoleService) QueryNodes(ctx context.Context, target string) map[string]admin.NodeReply {
	replies := make(map[string]admin.NodeReply)
	for _, a := range core.CallOthers(ctx, o.Core, statusTimeout, func(ctx context.Context, id kv.NodeID) (body json.RawMessage, err error) {
		err = o.callAdminAPI(ctx, id, http.MethodGet, target, &body)
		return body, err
	}) {
		t := admin.NodeReply{Body: a.Value}
		if a.Err != nil {
			t.Failure, t.TimedOut = a.Err.Error(), errors.Is(a.Err, context.DeadlineExceeded)
		}
		// A failed member and the node that replaces it have the same name. Prefer the reply of whichever
		// responded.
		if _, shared := replies[a.From.Name]; !shared || a.Err == nil {
			replies[a.From.Name] = t
		}
	}
	return replies
}

// Diagnose diagnoses the cluster from the reports of its nodes, as starling doctor does.
func (consoleService) Diagnose(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) any {
	return doctor.Examine(doctor.State{Cluster: known, Repairs: repairs, Unresponsive: silent}, time.Now())
}

// CheckStop decides from the reports of all nodes whether this node can be stopped safely.
func (consoleService) CheckStop(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) schema.StopVerdict {
	return doctor.CheckStop(doctor.State{Cluster: known, Repairs: repairs, Unresponsive: silent}, known.Node)
}

// WhatIf returns the samples from which starling whatif estimates the effect of other quorum sizes.
func (o consoleService) WhatIf(p whatif.Period) whatif.Buckets { return o.Coordinator().WhatIf(p) }

// ListSiblingKeys returns the recently written local keys that have siblings.
func (o consoleService) ListSiblingKeys() []schema.KeyWithSiblings { return o.KeysWithSiblings() }

const (
	sampleInterval = 5 * time.Second
	// samplesPerHour is the number of activity samples that the console's one-hour history holds. Together
	// they take less than 256 KiB.
	samplesPerHour = int(time.Hour / sampleInterval)
)

// counters holds cumulative request and repair counts since the node started.
type counters struct {
	api.Load

	stale, healed, homeChanges uint32
}

// sample is a reading of the node's cumulative counters at one time. The history reports the differences
// between samples.
type sample struct {
	counters

	at           int64 // time of the reading, in Unix seconds
	pendingHints uint32
	redis        redisSample
}

// history keeps the samples of the last hour, for the charts of the console. The zero value is empty, and
// safe for concurrent use.
type history struct {
	hasRedis bool // whether the node has a Redis port

	mu sync.Mutex
	// ring holds one sample more than is reported, because each reported value is the difference from the
	// previous sample.
	ring []sample
	next int // index of the oldest sample once ring is full
}

func (h *history) add(s sample) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.ring) <= samplesPerHour {
		h.ring = append(h.ring, s)
		return
	}
	h.ring[h.next] = s
	h.next = (h.next + 1) % len(h.ring)
}

// History returns the request and repair activity in each sampling interval after the given Unix time, oldest
// first.
func (h *history) History(after int64) schema.History {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := schema.History{
		At: []int64{}, Refused: []uint32{}, Stale: []uint32{}, Healed: []uint32{}, PendingHints: []uint32{}, Reads: [][]uint32{},
		Writes: [][]uint32{}, HomeChanges: []uint32{},
	}
	if h.hasRedis {
		out.Redis = newRedisHistory()
	}
	for i := 1; i < len(h.ring); i++ {
		before, s := h.ring[(h.next+i-1)%len(h.ring)], h.ring[(h.next+i)%len(h.ring)]
		if s.at <= after {
			continue
		}
		out.At, out.PendingHints = append(out.At, s.at), append(out.PendingHints, s.pendingHints)
		out.Refused = append(out.Refused, s.Failed-before.Failed)
		out.Stale = append(out.Stale, s.stale-before.stale)
		out.Healed = append(out.Healed, s.healed-before.healed)
		out.Reads = append(out.Reads, s.Reads.Since(before.Reads))
		out.Writes = append(out.Writes, s.Writes.Since(before.Writes))
		out.HomeChanges = append(out.HomeChanges, s.homeChanges-before.homeChanges)
		if h.hasRedis {
			s.redis.appendInterval(out.Redis, &before.redis)
		}
	}
	return out
}

// recordHistory adds a reading of the node's request and repair counters to the console's history every
// sampleInterval, until ctx is done.
func (n *Node) recordHistory(ctx context.Context) {
	ticker := time.NewTicker(sampleInterval)
	defer ticker.Stop()
	for {
		n.samples.add(n.takeSample())
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

func (n *Node) takeSample() sample {
	repairs, requests := n.RepairStats(), n.Coordinator().Stats()
	s := sample{at: time.Now().Unix(), redis: n.sampleRedis(), counters: counters{
		Load: n.api.Load(), stale: uint32(requests.StaleReplies), healed: uint32(repairs.AntiEntropy.KeysRepaired),
		homeChanges: uint32(requests.Homes),
	}}
	for _, o := range repairs.Hints.Backlogs {
		s.pendingHints += uint32(o.Missed.Count + o.Fallback.Count)
	}
	return s
}
