package transport

import (
	"errors"
	"fmt"
	"time"

	"github.com/starling-kv/starling/internal/release"
)

// admitWithRelease is [TCP.admitPeer], but also refuses a peer whose release is too old.
func (t *TCP) admitWithRelease(other Hello) (err error) {
	if err := t.admitPeer(other); err != nil {
		return err
	}
	if other.Release == 0 {
		if t.opts.ProbeRelease == nil {
			return nil
		}
		if other.Release, err = t.probeRelease(other); err != nil {
			return wrapProbeError(err)
		}
	}
	if t.opts.NoteRelease != nil {
		t.opts.NoteRelease(other)
	}
	if other.Release < release.Previous {
		return newHandshakeError(ReasonVersion, "node %.64s runs release %v, which cannot share a cluster with %v: %s",
			other.Name, other.Release, release.Current, release.DescribeUpgradePath())
	}
	return nil
}

// wrapProbeError returns the error that ends a handshake whose probe has failed. If this node refused the probe's
// connection, the peer must not receive that refusal, which may concern another process at an outdated address.
func wrapProbeError(err error) error {
	if refused, ok := errors.AsType[*HandshakeError](err); ok && !refused.Remote {
		err = errors.New(refused.Text)
	}
	return fmt.Errorf("cannot ask the node for its release: %w", err)
}

var errOtherProcess = errors.New("another process answers at its address")

// probeRelease finds out the release of a peer whose hello states none, and remembers it for that process. It dials a
// connection of its own, because only a dialer can send requests, and no other request may pass before the result is known.
func (t *TCP) probeRelease(other Hello) (release.Number, error) {
	p, err := t.getPeer(other.Node)
	if err != nil {
		return 0, err
	}
	if known := p.probed.Load(); known != nil && known.Process == other.Process {
		return known.Release, nil
	}
	addr, ok := t.opts.Resolve(other.Node)
	if !ok {
		return 0, ErrUnknownPeer
	}
	unchecked := t.handshaker
	unchecked.admit = t.admitPeer
	s, remote, err := p.dialLane(&unchecked, addr, laneID{link: newLinkID()})
	if err != nil {
		return 0, err
	}
	defer s.abort()
	if remote.Process != other.Process {
		return 0, errOtherProcess
	}
	timeout := p.computeHandshakeTimeout()
	err = t.runHandshake(s.raw, timeout, func() (err error) {
		remote.Release, err = t.opts.ProbeRelease(func(m Method) ([]byte, error) { return p.callOnSocket(s, m, timeout) })
		return err
	})
	if err != nil {
		return 0, err
	}
	p.probed.Store(&remote)
	return remote.Release, nil
}

// callOnSocket makes one call without a body on a connection that belongs to no link. The connection must have a deadline.
func (p *peer) callOnSocket(s socket, m Method, timeout time.Duration) ([]byte, error) {
	if _, err := s.Write(appendFrame(nil, header{kind: kindRequest, method: m, id: 1, budget: budgetOf(timeout)}, nil)); err != nil {
		return nil, err
	}
	for frames := newFrameReader(s, maxMessage); ; {
		switch f, err := frames.next(); {
		case err != nil:
			return nil, err
		case f.kind == kindReply:
			return f.takeBody(), nil
		case f.kind == kindRefuse:
			return nil, decodeRefusal(p.id, f.body)
		}
	}
}
