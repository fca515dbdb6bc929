package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/hashicorp/memberlist"
	"golang.org/x/sync/errgroup"
)

// ErrNoPacket means that a node accepts TCP connections but does not reply to UDP packets.
var ErrNoPacket = errors.New("it takes connections, and answers no packets")

const (
	probeDialTimeout = 2 * time.Second // time limit for connecting to a seed
	probeAttempts    = 3               // more than one ping, because packets may be lost
)

// ProbeSeeds tests whether a node with this configuration could gossip with its seeds. The node must not be
// running yet, and the seeds do not learn of it.
//
// It returns one result per seed, in order, which is nil if UDP packets traveled in both directions. err is
// set if the configuration is invalid or gossip cannot listen.
func Knock(ctx context.Context, cfg Config) (seeds []error, err error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	lc, err := cfg.memberlistConfig()
	if err != nil {
		return nil, err
	}
	lc.Logger = newMemberlistLogger(cfg.Log)
	lc.UDPBufferSize = 1 // leave no room to piggyback this node's announcement on a ping
	sockets, err := cfg.openSockets(lc)
	if err != nil {
		return nil, err
	}
	lc.Transport = sockets
	list, err := memberlist.Create(lc)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start gossip: %w", err), sockets.Shutdown())
	}
	seeds = make([]error, len(cfg.Seeds))
	var probes errgroup.Group
	for i, seed := range cfg.Seeds {
		probes.Go(func() error {
			seeds[i] = probeSeed(ctx, list, seed)
			return nil
		})
	}
	_ = probes.Wait() // the goroutines always return nil
	return seeds, list.Shutdown()
}

func probeSeed(ctx context.Context, list *memberlist.Memberlist, seed string) error {
	conn, err := (&net.Dialer{Timeout: probeDialTimeout}).DialContext(ctx, "tcp", seed)
	if err != nil {
		return err
	}
	at := conn.RemoteAddr()
	if err := conn.Close(); err != nil {
		return err
	}
	for range probeAttempts {
		if _, err = list.Ping("", at); err == nil {
			return nil
		}
	}
	return fmt.Errorf("%w: %w", ErrNoPacket, err)
}
