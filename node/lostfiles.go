package node

import (
	"errors"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/background"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/node/storage/engine"
)

const (
	// fileCheckInterval is how often a node checks that its data files are in place.
	fileCheckInterval = 250 * time.Millisecond
	// fileCheckWait limits how long a status report waits for a check, because the disk may hang.
	fileCheckWait = 100 * time.Millisecond
)

// A fileGuard takes the node out of the quorums when one of its data files is lost.
type fileGuard struct {
	requests chan chan struct{} // each asks for a check, and is closed after it
	loss     atomic.Pointer[string]
}

func (n *Node) startFileGuard() {
	n.files.requests = make(chan chan struct{})
	n.onClose(func() error { n.checkFiles(); return nil }) // so that the next start knows of a loss since the last check
	n.serving.Go(func() {
		tick := time.NewTicker(fileCheckInterval)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				n.checkFiles()
			case done := <-n.files.requests:
				n.checkFiles()
				close(done)
			case <-n.running.Done():
				return
			}
		}
	})
}

func (n *Node) checkFiles() {
	if n.files.describeLoss() != "" {
		return
	}
	err := n.Store().CheckPresence()
	if !errors.Is(err, engine.ErrFileLost) {
		_ = background.FilePresence.Report(n.log, err)
		return
	}
	// This takes effect in memory, although the store refuses to write it. The engine sees to it that a restart knows the loss.
	_ = n.Tracker().RecordDamage()
	n.files.loss.Store(new(err.Error()))
	n.log.Error("this node has lost data files, so it refuses writes and does not count toward read quorums: keep the other nodes running",
		zap.Error(err), doctor.FilesLost.Field())
}

// describeLoss says which file was lost, or returns "" if none was.
func (g *fileGuard) describeLoss() string {
	if loss := g.loss.Load(); loss != nil {
		return *loss
	}
	return ""
}

// awaitCheck runs a check ahead of schedule. Without it, a script that removes one node's directory and immediately
// asks whether it may stop another would get an approval.
func (g *fileGuard) awaitCheck() {
	done, timeout := make(chan struct{}), time.After(fileCheckWait)
	select {
	case g.requests <- done:
	case <-timeout:
		return
	}
	select {
	case <-done:
	case <-timeout:
	}
}
