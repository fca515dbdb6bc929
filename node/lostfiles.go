package node

import (
	"cmp"
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
)

const (
	// fileCheckInterval is how often a node checks that its data files are in place.
	fileCheckInterval = 250 * time.Millisecond
	// fileCheckWait limits how long a status report waits for a check, because the disk may hang.
	fileCheckWait = 100 * time.Millisecond
	// restartCheckInterval is how often a node whose store has failed checks whether the cause is gone.
	restartCheckInterval = 2 * time.Second
)

var errRestartNeeded = errors.New("writes have stopped after a disk error or a lost file, but the disk works again and all files " +
	"are in place: start the node in a new process")

// A fileGuard takes the node out of the quorums when one of its data files is lost. After that or a disk error, only a new process
// can write, so the guard makes [Node.Wait] return once the cause is gone. An earlier exit would end the reads that still work,
// and a supervisor might start the node on an empty mount point.
type fileGuard struct {
	requests chan chan struct{} // each asks for a check, and is closed after it
	loss     atomic.Pointer[string]
	// couldRestart is the result of the previous check. Two must pass in a row, in case the files are still being moved.
	couldRestart bool
}

func (n *Node) initFileGuard() {
	n.files.requests = make(chan chan struct{})
	n.onClose(func() error { _ = n.Store().CheckPresence(); return nil }) // so that the next start knows of a loss since the last check
}

// guardFiles runs the checks of the [fileGuard], periodically and on request.
func (n *Node) guardFiles(ctx context.Context) {
	tick, restartTick := time.NewTicker(fileCheckInterval), time.NewTicker(restartCheckInterval)
	defer tick.Stop()
	defer restartTick.Stop()
	for {
		select {
		case <-tick.C:
			n.checkFiles()
		case <-restartTick.C:
			n.checkRestart()
		case done := <-n.files.requests:
			n.checkFiles()
			close(done)
		case <-ctx.Done():
			return
		}
	}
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

// checkRestart ends a node whose store has failed, if a restart would let it accept writes again.
func (n *Node) checkRestart() {
	if n.Store().Stats().State != storage.StateFailed {
		return
	}
	err := n.Store().PrepareRestart()
	if n.files.describeLoss() != "" { // the file that was lost first may be back
		n.files.loss.Store(new(cmp.Or(err, errRestartNeeded).Error()))
	}
	if err == nil && n.files.couldRestart {
		n.reportFailure(errRestartNeeded)
	}
	n.files.couldRestart = err == nil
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
