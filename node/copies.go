package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage/datadir"
)

// copyMarkerName is the file that marks a data directory as a copy. Without it, a supervisor would keep restarting the
// copy until the original happened to be down, and the copy would then take its place.
//
// The file lists the fingerprints of the cluster secrets, because with other secrets the copy is harmless.
const copyMarkerName = "COPY"

func (n *Node) copyMarkerPath() string { return filepath.Join(n.cfg.Dir, copyMarkerName) }

// isMarkedAsCopy reports whether an earlier start has found the original running with one of this node's secrets.
func (n *Node) isMarkedAsCopy() bool {
	text, err := os.ReadFile(n.copyMarkerPath())
	if err != nil {
		return !errors.Is(err, os.ErrNotExist)
	}
	return slices.ContainsFunc(n.currentSecrets(), func(s []byte) bool { return strings.Contains(string(text), secret.Fingerprint(s)) })
}

// markIfCopy marks the data directory and adds the remedies to err, if err says that the directory is a copy.
func (n *Node) markIfCopy(err error) error {
	if !errors.Is(err, membership.ErrCopy) {
		return err
	}
	text := []byte("This data directory is a copy. A node does not start on it with the cluster secrets that have these fingerprints:\n")
	for _, s := range n.currentSecrets() {
		text = fmt.Appendln(text, secret.Fingerprint(s))
	}
	err = fmt.Errorf("node %s is exiting: %w; to run copies as a separate cluster, give them a new cluster secret; "+
		"to move the node here, stop the original permanently and delete %s", n.cfg.Name, err, n.copyMarkerPath())
	return errors.Join(err, datadir.ReplaceFile(n.copyMarkerPath(), text))
}

// awaitCopyCheck delays the rest of the startup until gossip has checked that a node at a new address is not a copy.
// The node thus serves only health checks meanwhile, and the wait does not use up the time that members get to respond.
func (n *Node) awaitCopyCheck(ctx context.Context) error {
	waiting, stop := context.WithCancel(ctx)
	var probes sync.WaitGroup
	probes.Go(func() { n.serveStartupProbes(waiting, n.listeners.client) })
	probes.Go(func() { n.serveStartupProbes(waiting, n.listeners.admin) })
	err := n.gossip.AwaitCopyCheck(ctx)
	stop()
	probes.Wait()
	n.started = time.Now()
	return err
}
