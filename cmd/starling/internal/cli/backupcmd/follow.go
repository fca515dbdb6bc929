package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
)

// The range of --every. With longer intervals, the times between two restore points would count as gaps.
const minEvery, maxEvery = 100 * time.Millisecond, repository.MaxPointAge / 2

type backupFollowCmd struct {
	base.ClusterFlags
	base.OutputFlags
	repositoryFlags

	Every      time.Duration `default:"5s" help:"Time between two restore points, from 100ms to 30s."`
	WithTokens bool          `help:"Include the hashes and grants of the access tokens. Needs the cluster secret or an admin token."`
}

// Help returns the long description that --help prints for the command.
func (*backupFollowCmd) Help() string {
	return `Takes a backup, and then stores only the changed records until it is stopped. Restore any
time since with backup restore --at. Once running, it outlasts failures of nodes and of the
repository. On SIGTERM or Ctrl-C, it stores a last restore point. It prints a line for one
point a minute, or with -o json for every point.

Examples:
  starling backup follow /backup/shop
  starling backup follow s3://backups/shop --key-file shop.key`
}

// Run stores restore points until the process is asked to stop.
func (c *backupFollowCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Every < minEvery || c.Every > maxEvery {
		return base.Usagef("--every %v: use %v to %v, or schedule starling backup create", c.Every, minEvery, maxEvery)
	}
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	source, err := Connect(ctx, c.ClusterFlags)
	if err != nil {
		return err
	}
	if !c.WithTokens {
		warnOfDroppedTokens(ctx, v, env.Stderr)
	}
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	log := &followLog{flags: c.OutputFlags, env: env, stopping: ctx, abort: abort}
	err = source.Follow(ctx, v, repository.FollowOptions{
		Every: c.Every, Now: env.Now,
		CreateBackup: func(ctx context.Context, chain *backup.Link, full bool) (*backup.Manifest, error) {
			create := backupCreateCmd{ClusterFlags: c.ClusterFlags, Full: full, WithTokens: c.WithTokens}
			return create.createBackup(ctx, env, v, chain)
		},
		OnBackup: log.printBackup, OnError: log.printError, OnPoint: log.printPoint,
	}, c.WithTokens)
	if cause := context.Cause(ctx); errors.Is(cause, errRefused) {
		return base.WithExitCode(base.ExitFailure, cause) // not ExitUsage, after which systemd would not restart the follower
	}
	if errors.Is(err, context.Canceled) {
		return errors.New("interrupted: run the same command again to resume")
	}
	return base.ExplainRefusal(ctx, err)
}

var errRefused = errors.New("no restore point can be stored")

// followLog prints the events of a follower, which may occur concurrently.
type followLog struct {
	flags    base.OutputFlags
	env      *base.Env
	stopping context.Context
	abort    context.CancelCauseFunc // ends stopping

	mu           sync.Mutex
	lastPoint    time.Time // time of the last point that was printed; zero after an error
	refusedSince time.Time // when the credentials were first refused since the last point or backup; otherwise zero
}

func (l *followLog) printPoint(r repository.PointReport) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusedSince = time.Time{}
	if !l.flags.IsJSON() && r.Time.Sub(l.lastPoint) < time.Minute && l.stopping.Err() == nil {
		return
	}
	l.lastPoint = r.Time
	_ = l.flags.Print(l.env.Stdout, r, func(p *base.Page) { // restore points matter more than their log
		p.Linef("%s  restore point: %s, %s, every write before %s", formatRestorable(r.Time),
			english.Plural(r.Records, "record", ""), humanize.IBytes(r.Bytes), r.Oldest.UTC().Format(time.RFC3339))
	})
}

func (l *followLog) printBackup(m *backup.Manifest) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusedSince = time.Time{}
	base.Printf(l.env.Stderr, "stored backup %s: %s, %s\n", m.ID, english.Plural(int(m.Keys), "key", ""), describeCoverage(m))
}

// printError also stops a follower whose credentials have long been refused. A supervisor then restarts it with its current environment.
func (l *followLog) printError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastPoint = time.Time{}
	base.Printf(l.env.Stderr, "warning: %v\n", base.ExplainRefusal(l.stopping, err))
	if l.refusedSince.IsZero() {
		if base.FindRefusal(l.stopping, time.Now().Add(-base.RefusalGrace)) != nil {
			l.refusedSince = time.Now()
		}
	} else if refusal := base.FindRefusal(l.stopping, l.refusedSince.Add(base.RefusalGrace)); refusal != nil {
		l.abort(fmt.Errorf("%w, because %w", errRefused, refusal))
	}
}
