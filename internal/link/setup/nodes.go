package setup

import (
	"cmp"
	"context"
	"encoding/json"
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

type nodeResult struct {
	Refusal string                           `json:"refusal"`
	Percent int                              `json:"percent"`
	Links   map[bucket.LinkID]LinkNodeStatus `json:"links"`
}

func (r NodeReply) decodeResult() (result nodeResult, err error) {
	if r.Err != nil {
		return result, r.Err
	}
	err = json.Unmarshal(r.Body, &result)
	return result, err
}

// runOnNodes runs a step on every node, and returns the progress of the slowest scan.
func (m *Manager) runOnNodes(ctx context.Context, name string, r stepRequest) (percent int, err error) {
	r.Outgoing, r.Sealed = "", []byte(m.cfg.Secrets().Seal(r.Outgoing)) // traffic between nodes may be unencrypted
	percent = complete
	for _, reply := range m.cfg.Cluster.CallAll(ctx, nodeTimeout, encodeJSON(nodeRequest{Bucket: name, Step: &r})) {
		result, err := reply.decodeResult()
		if err != nil {
			return 0, newRefusal("cannot reach %s (%s): start every node, and repeat the command", reply.Node, DescribeError(err))
		}
		if result.Refusal != "" {
			return 0, newRefusal("node %s: %s", reply.Node, result.Refusal)
		}
		percent = min(percent, result.Percent)
	}
	return percent, nil
}

// ServeNode serves a request of [Cluster.CallAll].
func (m *Manager) ServeNode(ctx context.Context, body []byte) ([]byte, error) {
	var r nodeRequest
	if err := json.Unmarshal(body, &r); err != nil {
		return nil, err
	}
	if r.Step == nil {
		return encodeJSON(nodeResult{Links: m.describeOwnLinks()}), nil
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	var result nodeResult
	var err error
	if result.Percent, err = m.performOnNode(ctx, r.Bucket, *r.Step); err != nil {
		result.Refusal = DescribeError(err)
	}
	return encodeJSON(result), nil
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
		return 0, m.beginCheck(ctx, name, l, e.NOrDefault(m.cfg.DefaultN))
	}
	c := m.findCheck(l)
	if c == nil {
		return 0, newRefusal("it has started during the check of the data: repeat the command")
	}
	if percent, err = c.scanPage(ctx, m.cfg.Store); err == nil && r.Step == stepActivate && percent != complete {
		err = newRefusal("its data has not been checked: repeat the command")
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
