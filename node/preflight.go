package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/dustin/go-humanize"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/badgerengine"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/transport"
)

// Preflight checks whether a node could start with the given configuration. It tests the certificate, the
// ports, the disk and the seeds. It creates no data directory, and does not appear in the other nodes' membership
// lists. If the node has been in a cluster, Preflight opens and closes its store, as a refused start does.
func Preflight(ctx context.Context, cfg Config, log *zap.Logger) []doctor.Finding {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return []doctor.Finding{cannotStart(err)}
	}
	n := &Node{cfg: cfg, log: log, registry: prometheus.NewRegistry(), isPreflight: true}
	n.initSecrets()
	n.running, n.cancel = context.WithCancel(ctx)
	var found []doctor.Finding
	checkDir := func() error { return datadir.Check(cfg.Dir, cfg.Name) }
	for _, step := range []func() error{n.initTLS, n.resolveHosts, n.openListeners, checkDir, n.checkBootstrap} {
		if err := step(); err != nil {
			found = append(found, cannotStart(err))
		}
	}
	if len(found) == 0 {
		found = slices.Concat(n.checkDiskSpace(), n.checkSeeds(), n.checkStoredData())
	}
	if datadir.IsInMemory(datadir.NearestExisting(cfg.Dir)) {
		found = append(found, doctor.DescribeVolatileDisk(cfg.Name))
	}
	if err := n.Close(); err != nil {
		found = append(found, cannotStart(err))
	}
	return found
}

// CheckRestart performs those checks of [Preflight] that need neither the ports nor the store, so it works while the node runs.
func CheckRestart(cfg Config) error {
	_, err := cfg.withDefaults()
	return cmp.Or(err, checkNoHardLinks(cfg.Dir))
}

func cannotStart(err error) doctor.Finding {
	return doctor.Finding{Level: doctor.Fail, Row: doctor.NoStart, Text: "the node cannot start: " + err.Error()}
}

func (n *Node) checkBootstrap() error {
	if _, inCluster, _ := datadir.ReadOwner(n.cfg.Dir); inCluster { // datadir.Check reports any error
		return nil
	}
	return membership.CheckBootstrap(n.cfg.Bootstrap, n.cfg.Expect, n.cfg.Seeds)
}

// checkStoredData checks that an existing store opens, and that the settings fit its data.
func (n *Node) checkStoredData() []doctor.Finding {
	if _, inCluster, _ := datadir.ReadOwner(n.cfg.Dir); !inCluster { // datadir.Check has reported any error
		return nil
	}
	if !datadir.IsOwnedBy(n.cfg.Dir, os.Geteuid()) { // the node could not read the files that the store creates
		return []doctor.Finding{{
			Level: doctor.Warn, Row: doctor.NoStart, Remedy: "run this command as the node's user",
			Text: "the data in " + n.cfg.Dir + " was not checked, because it belongs to another user",
		}}
	}
	if n.isMarkedAsCopy() {
		return []doctor.Finding{cannotStart(fmt.Errorf("%w: see %s", membership.ErrCopy, n.copyMarkerPath()))}
	}
	n.cfg.Closed, n.cfg.NoCompression = false, true // the store would keep these settings
	n.log = zap.NewNop()                            // checkDiskSpace has already logged the warnings about settings
	// A removed node can start, as a new one. Only the real start may change its identity.
	if err := n.openCheckedStore(); err != nil && !errors.Is(err, transport.ErrGone) {
		return []doctor.Finding{cannotStart(err)}
	}
	return nil
}

// checkDiskSpace checks whether the disk of the data directory has enough free space.
func (n *Node) checkDiskSpace() []doctor.Finding {
	free, total, err := datadir.DiskSpace(datadir.NearestExisting(n.cfg.Dir))
	if err != nil {
		return []doctor.Finding{cannotStart(err)}
	}
	var o storage.Options
	n.setWatermarks(total, badgerengine.Options{MemTableSize: n.chooseMemTableSize(free, total)}.Reserve(total), &o)
	if free >= doctor.LowSpaceFactor*o.LowWater {
		return []doctor.Finding{{Text: humanize.Bytes(free) + " free on the disk of " + n.cfg.Dir}}
	}
	f := doctor.Finding{
		Level: doctor.Warn, Row: doctor.DiskFull, Remedy: doctor.MoreSpace,
		Text: fmt.Sprintf("only %s are free on the disk of %s, and writes are rejected below %s",
			humanize.Bytes(free), n.cfg.Dir, humanize.Bytes(o.LowWater)),
	}
	if free < o.LowWater {
		f.Level = doctor.Fail
	}
	return []doctor.Finding{f}
}

// checkSeeds tests whether the seed nodes respond. A seed at which nothing listens is not a failure, because
// that node may be started later.
func (n *Node) checkSeeds() (found []doctor.Finding) {
	replies, err := membership.ProbeSeeds(n.running, membership.Config{
		Name: n.cfg.Name, ID: 1, Bind: n.cfg.Gossip, Advertise: n.advertisedGossip(), PeerAddress: n.peerAddress(), ClientURL: n.ClientURL(),
		Zone: n.cfg.Zone, Weight: n.cfg.Weight, Seeds: n.cfg.Seeds, Secrets: n.currentSecrets(), Random: randomUint64, Peers: noPeers{},
		Bootstrap: n.cfg.Bootstrap, Expect: n.cfg.Expect, Partitions: n.cfg.Partitions, Log: zap.NewNop(),
	})
	if err != nil {
		return []doctor.Finding{cannotStart(err)}
	}
	var responding, notStarted []string
	for i, err := range replies {
		seed := n.cfg.Seeds[i]
		switch {
		case err == nil:
			responding = append(responding, seed)
		case errors.Is(err, syscall.ECONNREFUSED):
			notStarted = append(notStarted, seed)
		case errors.Is(err, membership.ErrNoPacket):
			found = append(found, doctor.Finding{
				Level: doctor.Fail, Row: doctor.NotReached,
				Text:   fmt.Sprintf("the seed %s accepts TCP connections but does not respond over UDP", seed),
				Remedy: fmt.Sprintf("allow UDP in both directions between the seed and %s, or give both nodes the same secret", n.advertisedGossip()),
			})
		default:
			found = append(found, doctor.Finding{
				Level: doctor.Warn, Row: doctor.NotReached, Text: fmt.Sprintf("the seed %s does not respond (%v)", seed, err),
				Remedy: "start the seed's machine, and open the port for TCP and UDP",
			})
		}
	}
	if len(responding) > 0 {
		found = append(found, doctor.Finding{Text: "seeds that respond: " + strings.Join(responding, ", ")})
	}
	if len(notStarted) > 0 {
		found = append(found, doctor.Finding{Text: "seeds where no node runs yet: " + strings.Join(notStarted, ", ")})
	}
	return found
}

// noPeers is an empty [membership.PeerStore], for a node that has never run.
type noPeers struct{}

func (noPeers) LoadPeers() ([]byte, error) { return nil, nil }

func (noPeers) LoadLocation() ([]byte, error) { return nil, nil }

func (noPeers) SaveLocation([]byte) error { return nil }

func (noPeers) SavePeers([]byte) error { return nil }
