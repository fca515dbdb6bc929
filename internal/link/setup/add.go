package setup

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
)

// AddLinkProgress reports on a link that is being added. Only a report with "done" means success.
type AddLinkProgress struct {
	// Step describes the current work.
	Step string `json:"step,omitempty"`
	Done bool   `json:"done,omitempty"`
	// Peer is the name of the other cluster, once the link is active.
	Peer string `json:"peer,omitempty"`
	// Updated is true if the link was active before.
	Updated bool `json:"updated,omitempty"`
	// Empty is true if a new link has found no records in the peer either.
	Empty bool `json:"empty,omitempty"`
	// Error says why the command has failed, and names the remedy.
	Error string `json:"error,omitempty"`
}

// side is one of the two clusters of an attempt.
type side struct {
	label   string
	request stepRequest
	scanned readings // after the latest page of the scan
	perform func(context.Context, stepRequest) (stepReply, error)
}

func (s *side) runStep(ctx context.Context, step step) (stepReply, error) {
	s.request.Step = step
	reply, err := s.perform(ctx, s.request)
	if err != nil {
		return reply, newRefusal("in %s: %s", s.label, DescribeError(err))
	}
	return reply, nil
}

// attempt is one run of the steps in the package comment.
type attempt struct {
	own, peer *side
	isUpdate  bool
	report    func(AddLinkProgress) error
}

// Add links a bucket of this cluster to that of another, and returns the final report. r must be valid. If report returns an
// error, Add gives up. After a failure, Add removes an unfinished link from both clusters if it can.
func (m *Manager) Add(ctx context.Context, name string, r AddLinkRequest, report func(AddLinkProgress) error) (AddLinkProgress, error) {
	a := &attempt{report: report, peer: m.newPeerSide(name, r), own: &side{
		label:   "this cluster",
		perform: func(ctx context.Context, r stepRequest) (stepReply, error) { return m.performStep(ctx, name, r) },
	}}
	if err := m.planAttempt(ctx, a, name, r); err != nil {
		return AddLinkProgress{}, err
	}
	err := a.runSteps(ctx)
	l, unowned := a.own.request.findOwnedLink(m.getEntry(name))
	switch {
	case err == nil:
		return AddLinkProgress{Done: true, Peer: l.Peer, Updated: a.isUpdate, Empty: a.peer.scanned.IsEmpty}, nil
	case unowned == nil && !a.isUpdate && (l.State == bucket.LinkActive || a.runOn(ctx, stepAbort, a.peer, a.own) != nil):
		err = newRefusal("%s; the link is unfinished: repeat the command, or run %s",
			DescribeError(err), shell.Command("starling link remove %s --force", name))
	}
	return AddLinkProgress{}, err
}

func (m *Manager) newPeerSide(name string, r AddLinkRequest) *side {
	addresses := slices.Clone(r.From)
	return &side{label: "the peer", perform: func(ctx context.Context, step stepRequest) (reply stepReply, err error) {
		call := link.Call{CA: r.PeerCA, Token: r.PeerToken, Bucket: name, Method: link.MethodSetup, Body: encodeJSON(step)}
		body, address, err := m.callAny(ctx, addresses, call, StepTimeout)
		if err != nil {
			return reply, explainPeerError(err)
		}
		addresses = []string{address} // the others might lead to yet another cluster
		err = json.Unmarshal(body, &reply)
		return reply, err
	}}
}

func explainPeerError(err error) error {
	switch e, isReply := errors.AsType[*kv.Error](err); {
	case !isReply:
		return fmt.Errorf("%w; check --from and --peer-ca", err)
	case e.Code == kv.CodeNoAccess || e.Code == kv.CodeLacksRole:
		return newRefusal("%s; --peer-token-file needs an admin token of that cluster", e.Message)
	}
	return err
}

// planAttempt fills in the requests of both sides.
func (m *Manager) planAttempt(ctx context.Context, a *attempt, name string, r AddLinkRequest) error {
	own, err := a.own.runStep(ctx, stepDescribe)
	if err != nil {
		return err
	}
	peer, err := a.peer.runStep(ctx, stepDescribe)
	if err != nil {
		return err
	}
	l, err := chooseLink(name, own.description, peer.description, r.Types)
	if err != nil {
		return err
	}
	if l.ID == 0 {
		l.ID = bucket.LinkID(max(1, m.cfg.Random()))
	}
	outgoing, incoming := m.newToken(l.ID), m.newToken(l.ID)
	a.isUpdate = l.State == bucket.LinkActive
	a.own.request = stepRequest{
		ID: l.ID, Types: l.Types, Policy: own.Policy, IsJoiner: l.IsJoiner, Cluster: own.Cluster, PeerCluster: peer.Cluster,
		Peer:     peer.Endpoint.withOverrides(Endpoint{Name: r.PeerName, Addresses: r.PeerAdvertise, CA: r.PeerCA}),
		Outgoing: outgoing, Incoming: hashToken(incoming), Flags: "--peer-advertise and --peer-ca",
	}
	a.peer.request = stepRequest{
		ID: l.ID, Types: l.Types, Policy: own.Policy, IsJoiner: !l.IsJoiner, Cluster: peer.Cluster, PeerCluster: own.Cluster,
		Peer:     own.Endpoint.withOverrides(Endpoint{Name: r.Name, Addresses: r.Advertise, CA: r.AdvertiseCA}),
		Outgoing: incoming, Incoming: hashToken(outgoing), Flags: "--advertise and --advertise-ca",
	}
	return nil
}

func (m *Manager) newToken(id bucket.LinkID) string {
	var random []byte
	for len(random) < access.RandomBytes {
		random = binary.BigEndian.AppendUint64(random, m.cfg.Random())
	}
	return access.NewLinkToken(uint64(id), random)
}

func hashToken(token string) []byte {
	hash := access.HashOf([]byte(token))
	return hash[:]
}

func (a *attempt) runSteps(ctx context.Context) error {
	for _, run := range []func() error{
		func() error { return a.report(AddLinkProgress{Step: "connecting the clusters"}) },
		func() error { return a.runOn(ctx, stepPrepare, a.own, a.peer) },
		func() error { return a.runOn(ctx, stepProbe, a.own, a.peer) },
		func() error { return a.scanData(ctx, a.own) },
		func() error { return a.scanData(ctx, a.peer) },
		func() error { return a.awaitClocks(ctx) },
		// The joiner comes last. It accepts no record until then, so it is still empty if the command must be repeated.
		func() error { return a.runOn(ctx, stepActivate, a.peer, a.own) },
		func() error { return a.runOn(ctx, stepFinish, a.peer, a.own) },
	} {
		if err := run(); err != nil {
			return err
		}
	}
	return nil
}

func (a *attempt) runOn(ctx context.Context, step step, sides ...*side) error {
	for _, s := range sides {
		if _, err := s.runStep(ctx, step); err != nil {
			return err
		}
	}
	return nil
}

func (a *attempt) scanData(ctx context.Context, s *side) error {
	for {
		reply, err := s.runStep(ctx, stepScan)
		if s.scanned = reply.readings; err != nil || reply.Percent == complete {
			return err
		}
		if err := a.report(AddLinkProgress{Step: fmt.Sprintf("checking the data in %s: %d%%", s.label, reply.Percent)}); err != nil {
			return err
		}
	}
}

// awaitClocks waits until no cut in the source can hide a new write of the joiner. It compares clocks and not cuts, because the
// source may itself have joined a cluster whose records have yet to arrive.
func (a *attempt) awaitClocks(ctx context.Context) error {
	for {
		if err := a.scanData(ctx, a.own); err != nil { // the scan is complete, so this only reads the clocks
			return err
		}
		behind := time.UnixMilli(a.peer.scanned.FastestClock).Sub(time.UnixMilli(a.own.scanned.SlowestClock))
		switch {
		case behind <= 0 || a.isUpdate: // rule join-clock
			return nil
		case behind > kv.MaxAhead:
			return newRefusal("the peer's clock is %v ahead: synchronize the clocks of both clusters", behind.Round(time.Second))
		}
		if err := a.report(AddLinkProgress{Step: fmt.Sprintf("waiting %v, because the peer's clock is ahead", behind)}); err != nil {
			return err
		}
		if err := deadline.Sleep(ctx, behind); err != nil {
			return err
		}
	}
}
