package setup

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/ring"
)

// StepTimeout limits one step in one cluster.
const StepTimeout = time.Minute

// step names a part of an attempt: see the package comment.
type step string

const (
	stepDescribe step = "describe"
	stepPrepare  step = "prepare"
	stepProbe    step = "probe"
	stepScan     step = "scan"
	stepActivate step = "activate"
	stepFinish   step = "finish"
	stepAbort    step = "abort"

	// These parts of stepPrepare are sent only within a cluster.
	stepReserve step = "reserve"
	stepFence   step = "fence"
)

// stepRequest describes a link from the perspective of the cluster that performs the step.
type stepRequest struct {
	Step        step           `json:"step"`
	ID          bucket.LinkID  `json:"id"`
	Types       bool           `json:"types"`
	Policy      bucket.Policy  `json:"policy"`
	IsJoiner    bool           `json:"is_joiner"`
	Cluster     ring.ClusterID `json:"cluster"`
	PeerCluster ring.ClusterID `json:"peer_cluster"`
	Peer        Endpoint       `json:"peer"`
	Flags       string         `json:"flags"`    // the flags that override Peer, for error messages
	Outgoing    string         `json:"outgoing"` // the token to present
	Sealed      []byte         `json:"sealed"`   // replaces Outgoing between the nodes of a cluster
	Incoming    []byte         `json:"incoming"` // the hash of the token to accept
	Fence       uint64         `json:"fence"`    // the reap number for stepReserve and stepFence
}

type stepReply struct {
	description
	readings
}

func (r *stepRequest) validate(own ring.ClusterID) error {
	isComplete := r.ID != 0 && len(r.Incoming) == len(access.Hash{}) && len(r.Peer.Addresses) > 0
	switch {
	case !isComplete || access.ParseLinkID(r.Outgoing) != uint64(r.ID) || len(r.Outgoing) > maxTokenBytes:
		return newBadRequest("the step lacks a link ID, a token or an address: use starling link add")
	case r.Cluster != own || r.PeerCluster == own:
		return newRefusal("the step is meant for another cluster: check --from")
	}
	return r.Peer.validate()
}

// findOwnedLink returns the request's link, unless it was removed or a later attempt has taken it over.
func (r *stepRequest) findOwnedLink(e *bucket.Entry) (bucket.Link, error) {
	l, _ := e.FindLink(r.ID)
	accepted := l.Contact.Accepted
	if l.State == bucket.LinkRemoving || len(accepted) == 0 || accepted[len(accepted)-1] != string(r.Incoming) {
		return l, errSuperseded
	}
	return l, nil
}

var errSuperseded = newRefusal("another command has changed or removed the link: see starling link status")

// ServeSetup performs one step for another cluster that is adding a link. The caller must have checked its admin token.
func (m *Manager) ServeSetup(ctx context.Context, name string, body []byte) ([]byte, error) {
	var r stepRequest
	if err := json.Unmarshal(body, &r); err != nil {
		return nil, newBadRequest("the step is not valid JSON: use starling link add")
	}
	reply, err := m.performStep(ctx, name, r)
	return encodeJSON(reply), err
}

func (m *Manager) performStep(ctx context.Context, name string, r stepRequest) (reply stepReply, err error) {
	ctx, cancel := context.WithTimeout(ctx, StepTimeout)
	defer cancel()
	if r.Step == stepDescribe {
		reply.description, err = m.describeBucket(ctx, name)
		return reply, err
	}
	if err := r.validate(m.cfg.Cluster.View().Cluster()); err != nil {
		return reply, err
	}
	switch r.Step {
	case stepPrepare:
		err = m.prepareLink(ctx, name, r)
	case stepProbe, stepScan:
		reply.readings, err = m.runOnNodes(ctx, name, r)
	case stepActivate:
		err = m.activateLink(ctx, name, r)
	case stepFinish:
		err = m.changeOwnedLink(ctx, name, r, func(l *bucket.Link) { l.Contact.Accepted = []string{string(r.Incoming)} })
	case stepAbort:
		err = m.abortLink(ctx, name, r)
	default:
		err = newBadRequest("unknown step %.40q: upgrade this cluster", r.Step)
	}
	return reply, err
}

func (m *Manager) describeBucket(ctx context.Context, name string) (description, error) {
	if err := cmp.Or(m.syncEverywhere(ctx), m.cfg.Cluster.CheckReady()); err != nil {
		return description{}, newRefusal("%s", DescribeError(err))
	}
	e := m.getEntry(name)
	d := description{Cluster: m.cfg.Cluster.View().Cluster(), Endpoint: m.cfg.Endpoint(), Policy: e.Policy()}
	for _, l := range e.Links() {
		d.Links = append(d.Links, linkSummary{
			ID: l.ID, Peer: l.PeerCluster, PeerName: l.Peer, State: l.State, Types: l.Types, IsJoiner: l.IsJoiner,
			IsRolledBack: m.findStatus(ctx, l.ID).hasObstacle(link.ObstacleRolledBack),
		})
	}
	return d, nil
}

func (m *Manager) prepareLink(ctx context.Context, name string, r stepRequest) error {
	err := m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) {
		l, err := m.buildPreparedLink(t, name, r)
		if err != nil {
			return t, err
		}
		return t.MergeLink(name, l), nil
	})
	if err == nil {
		err = m.syncEverywhere(ctx)
	}
	if err == nil {
		err = m.prepareNodes(ctx, name, r)
	}
	return err
}

// prepareNodes begins the check on every node, and makes them refuse all records that were sent earlier. Otherwise:
//
//  1. A coordinator sends a write that links do not allow, and crashes before its own copy is durable.
//  2. It restarts, and no scan finds the write.
//  3. The message arrives when the link is active.
//
// As in a round of garbage collection, all nodes reserve the new reap number before any of them uses it.
func (m *Manager) prepareNodes(ctx context.Context, name string, r stepRequest) error {
	found, err := m.runOnNodes(ctx, name, r)
	if err != nil {
		return err
	}
	r.Fence = found.ReapNumber + 1
	for _, r.Step = range []step{stepReserve, stepFence} { // rule join-fence
		if _, err := m.runOnNodes(ctx, name, r); err != nil {
			return err
		}
	}
	return nil
}

// maxAccepted limits the tokens that unfinished attempts leave valid.
const maxAccepted = 8

// buildPreparedLink returns the link that the request takes over. An active link keeps working with its old addresses and tokens.
func (m *Manager) buildPreparedLink(t bucket.Table, name string, r stepRequest) (bucket.Link, error) {
	e, _ := t.Get(name)
	l, exists := e.FindLink(r.ID)
	switch {
	case e.HasRemovedLink(r.ID):
		return l, errSuperseded
	case slices.ContainsFunc(e.Links(), func(o bucket.Link) bool { return o.ID != r.ID && o.Peer == r.Peer.Name }):
		return l, newRefusal("the bucket already has a peer named %s: choose another name", r.Peer.Name)
	case !exists:
		if err := t.CheckRoomForLink(name); err != nil {
			return l, newRefusal("%v", err)
		}
		l = bucket.Link{
			ID: r.ID, Peer: "cluster-" + r.PeerCluster.String()[:8], PeerCluster: r.PeerCluster, Types: r.Types, IsJoiner: r.IsJoiner,
			State: bucket.LinkAdding,
		}
	}
	l.Contact.Revision++
	if l.State == bucket.LinkActive {
		kept := l.Contact.Accepted[:min(len(l.Contact.Accepted), maxAccepted-1)]
		l.Contact.Accepted = append(slices.Clip(kept), string(r.Incoming))
		return l, nil
	}
	l.Contact.Accepted = []string{string(r.Incoming)}
	m.setContact(&l, r)
	return l, checkEntry(name, &e, l, r.Policy)
}

func (m *Manager) setContact(l *bucket.Link, r stepRequest) {
	l.Peer = cmp.Or(r.Peer.Name, l.Peer)
	l.Contact.Addresses, l.Contact.CA, l.Contact.SealedToken = r.Peer.Addresses, r.Peer.CA, m.cfg.Secrets().Seal(r.Outgoing)
}

func (m *Manager) activateLink(ctx context.Context, name string, r stepRequest) error {
	if _, err := m.runOnNodes(ctx, name, r); err != nil {
		return err
	}
	err := m.changeOwnedLink(ctx, name, r, func(l *bucket.Link) {
		l.State = bucket.LinkActive
		m.setContact(l, r)
	})
	if err == nil {
		m.cfg.Log.Info("a link is active", zap.String("bucket", name), zap.Stringer("link", r.ID), zap.Strings("addresses", r.Peer.Addresses))
	}
	return err
}

// changeOwnedLink changes the request's link on all nodes.
func (m *Manager) changeOwnedLink(ctx context.Context, name string, r stepRequest, change func(*bucket.Link)) error {
	err := m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) {
		e, _ := t.Get(name)
		l, err := r.findOwnedLink(&e)
		if err != nil {
			return t, err
		}
		l.Contact.Revision++
		change(&l)
		return t.MergeLink(name, l), nil
	})
	if err == nil {
		err = m.syncEverywhere(ctx)
	}
	if err == nil { // the sync may have revealed a concurrent command
		_, err = r.findOwnedLink(m.getEntry(name))
	}
	return err
}

// abortLink removes the link of a failed attempt.
func (m *Manager) abortLink(ctx context.Context, name string, r stepRequest) error {
	m.cfg.Cluster.SyncTable(ctx)
	err := m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) {
		e, _ := t.Get(name)
		l, err := r.findOwnedLink(&e)
		if l.ID == 0 || l.State == bucket.LinkRemoving {
			return t, nil
		}
		if len(l.Contact.Accepted) > 1 { // another attempt has activated the link, perhaps while the steps of this one were delayed
			return t, errSuperseded
		}
		l.State = bucket.LinkRemoving
		return t.MergeLink(name, l), err
	})
	if err == nil {
		_, err = m.finishRemovals(ctx, name)
	}
	return err
}
