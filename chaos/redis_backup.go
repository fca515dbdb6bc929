package chaos

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/rig"
)

const (
	firstBackup    = 3 * time.Second
	backupInterval = 10 * time.Second
	// restorePauseFactor is the pause after a restore, as a multiple of the restore's duration. Restores take
	// longer as the data grows.
	restorePauseFactor = 4
	// These timeouts are far above the usual durations, because a backup may wait up to two minutes for a
	// node, and yields to client requests.
	backupTimeout, restoreTimeout = 10 * time.Minute, 30 * time.Minute
	// inconsistentWarning is part of the warning that "starling backup create" prints if it could not take a
	// consistent snapshot of keys that change together atomically.
	inconsistentWarning = "had no consistent snapshot"
)

// backupResults counts the outcomes of the backups in a run.
type backupResults struct {
	verdict                  history.Verdict
	restored, failed, warned int
	lastFailure              error
}

func (b *backupResults) finalVerdict() history.Verdict {
	b.verdict.Note = fmt.Sprintf("backups: %d restored, %d failed, %d warned of inconsistency", b.restored, b.failed, b.warned)
	if b.restored == 0 && b.lastFailure != nil {
		b.verdict.Note += "; " + b.lastFailure.Error()
	}
	return b.verdict
}

// checkBackup takes an incremental backup, regardless of any fault in progress, and restores it into a new
// cluster. Each restored object enters the linearizability check as a read that started and ended with the
// backup. checkBackup returns how long the restore took.
func (l *redisWorkload) checkBackup(ctx context.Context) time.Duration {
	endpoints := make([]string, 0, len(l.t.hosts))
	for _, h := range l.t.hosts {
		if h.serving.Load() {
			endpoints = append(endpoints, h.url)
		}
	}
	if len(endpoints) == 0 {
		return 0
	}
	span := history.Span{Start: l.t.now()}
	err := l.t.runBackupCommand(ctx, backupTimeout, "create", endpoints...)
	span.End = l.t.now()
	switch {
	case err != nil && strings.Contains(err.Error(), inconsistentWarning):
		l.backups.warned++
		l.t.logf("%6.1fs    the backup from %.1fs is not checked, because it reports that a fault prevented a consistent snapshot",
			span.End.Seconds(), span.Start.Seconds())
		return 0
	case err != nil: // not a violation: a fault can make a backup fail, and the command has reported the failure
		l.backups.failed, l.backups.lastFailure = l.backups.failed+1, err
		l.t.logf("%6.1fs    %v", span.End.Seconds(), err)
		return 0
	}
	if err := l.readRestored(ctx, span); err != nil {
		l.backups.verdict.AddViolationf("the backup from %.1f s: %v", span.Start.Seconds(), err)
	} else {
		l.backups.restored++
		l.t.logf("%6.1fs    the backup from %.1fs is restored into a separate cluster for checking", l.t.now().Seconds(), span.Start.Seconds())
	}
	return l.t.now() - span.End
}

// readRestored restores the latest backup into a new single-node cluster, and reads the objects from it.
func (l *redisWorkload) readRestored(ctx context.Context, backup history.Span) (err error) {
	h, stop, err := l.t.startRestoreTarget(ctx)
	if err != nil {
		return fmt.Errorf("start a new cluster: %w", err)
	}
	defer func() { err = errors.Join(err, stop()) }()
	err = retry(ctx, func() error { // on a busy machine the restore may time out; the next attempt resumes it
		return l.t.runBackupCommand(ctx, restoreTimeout, "restore", h.url)
	})
	if err != nil {
		return err
	}
	for _, o := range l.findObjects(func(o *redisObject) bool { return o.existedDuring(backup) }) {
		err := retry(ctx, func() error {
			op, err := l.readObject(ctx, h, o)
			if err == nil {
				// Treat the restored state as the result of a read that ran during the backup. Mark it as
				// Weak, which allows unacknowledged writes: a backup may capture such a write even if the
				// cluster later loses it.
				op.Begin, op.End, op.Weak, op.Label = backup.Start, backup.End, true, "backup, restored and read by "+op.Label
				o.backupReads = append(o.backupReads, op)
			}
			return err
		})
		if err != nil {
			return fmt.Errorf("read %s after the restore: %w", o.key, err)
		}
	}
	return nil
}

// existedDuring reports whether the object was in use by the time the backup ended. Some objects, such as
// streams, need a setup command. That command must have succeeded before the backup started.
func (o *redisObject) existedDuring(backup history.Span) bool {
	return o.setup == nil && o.setupAt < backup.Start && len(o.history) > 0 && o.history[0].Begin < backup.End
}

// runBackupCommand runs starling backup on the run's repository.
func (t *tester) runBackupCommand(ctx context.Context, timeout time.Duration, verb string, endpoints ...string) error {
	return t.runCommand(ctx, timeout, "backup", verb, filepath.Join(t.Dir, "backups"), "--endpoint="+strings.Join(endpoints, ","))
}

// runCommand runs a command of starling whose name has two words.
func (t *tester) runCommand(ctx context.Context, timeout time.Duration, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, t.Program, args...) //nolint:gosec // our own program
	var stderr bytes.Buffer
	cmd.Stderr, cmd.Env = &stderr, append(slices.Clone(t.Env), "NO_PROXY=*") // an HTTP proxy could not reach the run's nodes
	rig.KillWithParent(cmd)
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", args[0], args[1], cmp.Or(ctx.Err(), err), strings.Join(strings.Fields(stderr.String()), " "))
	}
	return nil
}

// startRestoreTarget starts an empty single-node cluster that no fault affects, and waits until it is ready.
// The returned function kills the node and removes its data.
func (t *tester) startRestoreTarget(ctx context.Context) (h *host, stop func() error, err error) {
	n, dir := t.restorePorts(), filepath.Join(t.Dir, "restored")
	n.Name = "restored"
	h = &host{name: n.Name, url: "http://" + n.Listen, redis: n.Redis, index: n.Number - 1, process: new(nodeProcess)}
	if err := os.WriteFile(t.logPath(h), nil, 0o600); err != nil {
		return nil, nil, err
	}
	args := append(n.ServeArgs(dir, t.local.workspace.Secret()), "--bootstrap", "--expect=1", "--partitions=16")
	cmd := exec.CommandContext(ctx, t.Program, append(args, redisFlags(n.Redis)...)...) //nolint:gosec // our own program
	cmd.Env = t.Env
	rig.KillWithParent(cmd)
	if h.process.Process, err = devcluster.StartProcess(cmd, t.logPath(h), nil); err != nil {
		return nil, nil, err
	}
	stop = func() error {
		killHosts(h)
		return os.RemoveAll(dir)
	}
	err = retry(ctx, func() error {
		if !h.isRunning() {
			return permanentError{errors.New("the node has exited: " + t.exitReason(h))}
		}
		return t.checkHealthy(ctx, h)
	})
	if err != nil {
		return nil, nil, errors.Join(err, stop())
	}
	return h, stop, nil
}
