package node

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

const (
	linksEvery  = 5 * time.Second
	linksAgain  = time.Second // while a member is out of reach
	linkTimeout = 3 * time.Second

	maxConcurrentDials = 16
)

// links find out which members this node cannot reach, the ones that gossip believes down
// included: a member that runs may have another secret, or a port that is closed one way.
type links struct {
	*Node

	mu     sync.Mutex
	failed map[kv.NodeID]error
}

// run tries again and again until the node closes.
func (l *links) run() {
	for wait := linksEvery; deadline.Sleep(l.running, wait) == nil; {
		failed := l.try()
		l.mu.Lock()
		l.failed = failed
		l.mu.Unlock()
		if wait = linksEvery; len(failed) > 0 {
			wait = linksAgain
		}
	}
}

// try connects to all other members, and returns the errors.
func (l *links) try() map[kv.NodeID]error {
	ctx, cancel := context.WithTimeout(l.running, linkTimeout)
	defer cancel()
	members := l.members()
	errs := make([]error, len(members))
	var trying errgroup.Group
	trying.SetLimit(maxConcurrentDials)
	for i, m := range members {
		trying.Go(func() error {
			errs[i] = l.reach(ctx, m.ID)
			return nil
		})
	}
	_ = trying.Wait() // none fails
	failed := make(map[kv.NodeID]error)
	for i, err := range errs {
		if err != nil {
			failed[members[i].ID] = err
		}
	}
	return failed
}

// reach connects to a node, or finds out whether the next connection will come about.
func (l *links) reach(ctx context.Context, id kv.NodeID) error {
	address, moved := l.tcp.Moved(id)
	if !moved {
		return l.tcp.Reachable(ctx, id)
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return err
	}
	return conn.Close()
}

// members returns the other members of all layouts in force, except those that were removed or
// replaced: nobody is meant to reach them, and a new node may have the same name.
func (l *links) members() []ring.Member {
	return slices.DeleteFunc(slices.Clone(l.Prospects().Present().Members()), func(m ring.Member) bool { return m.ID == l.ID() })
}

// broken returns why this node did not reach a member at the last attempt, nil if it did, or has
// reached the member since.
func (l *links) broken(id kv.NodeID) error {
	if _, moved := l.tcp.Moved(id); l.tcp.Connected(id) && !moved {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failed[id]
}

// unreached describes the members that this node does not reach.
func (l *links) unreached() (all []schema.Unreached) {
	for _, m := range l.members() {
		if err := l.broken(m.ID); err != nil {
			address, _ := l.gossip.Resolve(m.ID) // a member has one
			all = append(all, schema.Unreached{Node: m.Name, Address: address, Why: whyUnreached(err), Calls: l.tcp.Calls(m.ID)})
		}
	}
	return all
}

func whyUnreached(err error) string {
	if refused, ok := errors.AsType[*transport.HandshakeError](err); ok {
		return refused.Reason.String()
	}
	if errors.Is(err, syscall.ECONNREFUSED) {
		return schema.UnreachedRefused
	}
	return schema.UnreachedSilent
}
