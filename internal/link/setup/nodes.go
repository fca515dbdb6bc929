package setup

import (
	"cmp"
	"context"
	"encoding/json"
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
)

// nodeTimeout limits one node's part of a step.
const nodeTimeout = 40 * time.Second

// nodeRequest asks a node of the same cluster for its part of a step or, without a step, for its status.
type nodeRequest struct {
	Bucket string       `json:"bucket"`
	Step   *stepRequest `json:"step"`
}

// readings describe one node after a step, or the extremes among several nodes.
type readings struct {
	Percent    int    `json:"percent"`     // of the slowest scan
	ReapNumber uint64 `json:"reap_number"` // the highest
	IsEmpty    bool   `json:"is_empty"`    // the scans have found no record so far
	// The clocks are in Unix milliseconds.
	SlowestClock int64 `json:"slowest_clock"`
	FastestClock int64 `json:"fastest_clock"`
}

func (a readings) combineWith(b readings) readings {
	return readings{
		Percent: min(a.Percent, b.Percent), ReapNumber: max(a.ReapNumber, b.ReapNumber), IsEmpty: a.IsEmpty && b.IsEmpty,
		SlowestClock: min(a.SlowestClock, b.SlowestClock), FastestClock: max(a.FastestClock, b.FastestClock),
	}
}

type nodeResult struct {
	readings

	Refusal string                           `json:"refusal"`
	Links   map[bucket.LinkID]LinkNodeStatus `json:"links"`
	// HasLostDisk is true until the node has reviewed the loss of its disk for the request's bucket.
	HasLostDisk bool   `json:"has_lost_disk"`
	View        uint64 `json:"view"` // the digest
	// Damaged lists the partitions with lost records that the node has yet to repair or review.
	Damaged  []uint16 `json:"damaged"`
	IsPaused bool     `json:"is_paused"`
}

func (r NodeReply) decodeResult() (result nodeResult, err error) {
	if r.Err != nil {
		return result, r.Err
	}
	err = json.Unmarshal(r.Body, &result)
	return result, err
}

// runOnNodes runs a step on every node.
func (m *Manager) runOnNodes(ctx context.Context, name string, r stepRequest) (readings, error) {
	r.Outgoing, r.Sealed = "", []byte(m.cfg.Secrets().Seal(r.Outgoing)) // traffic between nodes may be unencrypted
	all := readings{Percent: complete, IsEmpty: true, SlowestClock: math.MaxInt64}
	for _, reply := range m.cfg.Cluster.CallAll(ctx, nodeTimeout, encodeJSON(nodeRequest{Bucket: name, Step: &r})) {
		result, err := reply.decodeResult()
		if err != nil {
			return readings{}, newRefusal("cannot reach %s (%s): start every node, and repeat the command", reply.Node, DescribeError(err))
		}
		if result.Refusal != "" {
			return readings{}, newRefusal("node %s: %s", reply.Node, result.Refusal)
		}
		all = all.combineWith(result.readings)
	}
	return all, nil
}

// ServeNode serves a request of [Cluster.CallAll].
func (m *Manager) ServeNode(ctx context.Context, body []byte) ([]byte, error) {
	var r nodeRequest
	if err := json.Unmarshal(body, &r); err != nil {
		return nil, err
	}
	if r.Step == nil {
		return encodeJSON(m.describeNode(r.Bucket)), nil
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	var result nodeResult
	var err error
	if result.Percent, err = m.performOnNode(ctx, r.Bucket, *r.Step); err != nil {
		result.Refusal = DescribeError(err)
	}
	result.IsEmpty = slices.ContainsFunc(m.listChecks(), func(c *dataCheck) bool { return c.link.ID == r.Step.ID && !c.hasRecords.Load() })
	now := m.cfg.Cluster.ReadClock().UnixMilli()
	result.SlowestClock, result.FastestClock, result.ReapNumber = now, now, m.cfg.Store.FindHighestNumber()
	return encodeJSON(result), nil
}

// describeNode reads the evidence of a loss in the order of its stages, so that it misses none: suspect, repaired, paused.
func (m *Manager) describeNode(name string) nodeResult {
	return nodeResult{
		Links: m.describeOwnLinks(), Damaged: slices.Concat(m.cfg.Losses.ListSuspectPartitions(), m.loadLossState(name).Repaired),
		HasLostDisk: m.hasLostDisk(name), IsPaused: m.isPaused(name), View: m.cfg.Cluster.View().Digest(),
	}
}

func (m *Manager) performOnNode(ctx context.Context, name string, r stepRequest) (percent int, err error) {
	e := m.getEntry(name)
	l, err := r.findOwnedLink(e)
	switch {
	case err != nil:
		return 0, err
	case r.Step == stepProbe:
		return 0, m.probePeer(ctx, name, r)
	case l.State == bucket.LinkActive: // the restrictions have been in force since the data was checked
		return complete, nil
	}
	// Each node checks its own table, because it may have accepted another change just before it learned of the link.
	if err := cmp.Or(m.cfg.Cluster.CheckReady(), checkEntry(name, e, l, r.Policy)); err != nil {
		return 0, err
	}
	if r.Step == stepPrepare {
		m.updateChecks(&dataCheck{bucket: name, link: l, n: findSmallestN(e, m.cfg.DefaultN)})
		if !slices.ContainsFunc(e.Links(), isActiveLink) { // no peer has relied on the data that was lost so far
			err = m.dismissLosses(ctx, name)
		}
		return 0, cmp.Or(err, m.cfg.Store.Sync(ctx))
	}
	c := m.findCheck(l)
	if c == nil {
		return 0, newRefusal("it has started during the check of the data: repeat the command")
	}
	return m.advanceCheck(ctx, c, r)
}

var errUnchecked = newRefusal("its data has not been checked: repeat the command")

func (m *Manager) advanceCheck(ctx context.Context, c *dataCheck, r stepRequest) (percent int, err error) {
	switch {
	case r.Step == stepReserve:
		return 0, m.cfg.Store.RaiseNumbers(ctx, 0, r.Fence)
	case r.Step == stepFence:
		return 0, m.beginScan(ctx, c, r.Fence)
	case c.cursor.Load() == nil:
		return 0, errUnchecked
	}
	if percent, err = c.scanPage(ctx, m.cfg.Store); err == nil && r.Step == stepActivate && percent != complete {
		err = errUnchecked
	}
	return percent, err
}

func (m *Manager) probePeer(ctx context.Context, name string, r stepRequest) error {
	for _, address := range r.Peer.Addresses {
		l := bucket.Link{ID: r.ID, Contact: bucket.Contact{Addresses: []string{address}, CA: r.Peer.CA, SealedToken: string(r.Sealed)}}
		if _, err := m.sendNotice(ctx, name, l, notice{}, noticeTimeout); err != nil {
			return newRefusal("cannot use %s (%s): allow the connection, or set %s", address, DescribeError(err), r.Flags)
		}
	}
	return nil
}
