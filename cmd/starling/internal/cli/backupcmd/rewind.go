package backupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/backup/rewind"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// rewindFlags turn a restore into a rewind.
type rewindFlags struct {
	Rewind         bool `help:"Make the selected keys equal to the backup: overwrite, recreate and delete keys. Needs --at."`
	WritersStopped bool `help:"With --rewind: confirm that no client writes the keys, so the changes need not be atomic."`
	Force          bool `help:"With --rewind: also replace keys that clients change while it runs. Those writes are lost."`
}

func (c *backupRestoreCmd) checkRewindFlags() error {
	switch {
	case !c.Rewind && (c.WritersStopped || c.Force):
		return base.Usagef("--writers-stopped and --force apply only to a rewind: add --rewind")
	case !c.Rewind:
		return nil
	case c.Into != nil, c.OnlyLost, c.WithTokens:
		return base.Usagef("--rewind cannot be combined with --into, --only-lost or --with-tokens: run a separate restore for those")
	case c.Bucket == nil && c.Database == nil:
		return base.Usagef("--rewind applies to the keys of one bucket: add --bucket or --database")
	// The latest backup may be from after the mistake. In a repeated rewind, it would be the first run's undo point.
	case c.At == "" || c.At == latestPoint || c.At == repository.Unfinished:
		return base.Usagef("--rewind needs a finished backup or a time from before the mistake: see starling backup list, and add --at")
	}
	return nil
}

// rewinder is the state of one run of backup restore --rewind.
type rewinder struct {
	flags      *backupRestoreCmd
	env        *base.Env
	repository *repository.Repository
	cluster    *Cluster
	options    rewind.Options
	out        RewindResult
	node       string // the member that served the last request
}

// runRewind makes the selected keys equal to the backup past.
func (c *backupRestoreCmd) runRewind(ctx context.Context, env *base.Env, v *repository.Repository, past *backup.Manifest) error {
	r := &rewinder{
		flags: c, env: env, repository: v,
		options: rewind.Options{Past: past, Force: c.Force}, out: RewindResult{ID: past.ID, DryRun: c.DryRun},
	}
	if c.DryRun {
		preview, release, err := v.OpenPreview()
		if err != nil {
			return err
		}
		defer release()
		r.repository = preview
	}
	err := r.takeUndoPoint(ctx)
	if err == nil {
		err = r.rewindKeys(ctx)
	}
	if ctx.Err() != nil {
		return errors.New("interrupted: run the same command again to resume")
	}
	if err != nil {
		return err
	}
	r.out.ChangedKeys, r.out.FailedKeys = recordNames(r.out.Changed), convertFailures(r.out.Failures)
	return cmp.Or(c.Print(env.Stdout, r.out, r.out.print), r.out.explainShortfall())
}

// takeUndoPoint checks that the cluster can be rewound, and backs it up.
func (r *rewinder) takeUndoPoint(ctx context.Context) error {
	cluster, creation, err := Connect(ctx, r.flags.ClusterFlags, r.env)
	if err != nil {
		return err
	}
	if r.cluster = cluster; r.options.Past.Cluster != creation.Cluster {
		return base.Usagef("the backup is of another cluster, and only its own cluster can be rewound: restore it without --rewind")
	}
	if _, err := cluster.Summarize(ctx, []int{0}); err != nil { // fetches how often each bucket was deleted
		return err
	}
	creation.Deletes = cluster.Deletes()
	if creation.Buckets, err = cluster.fetchBuckets(ctx); err != nil {
		return err
	}
	if err := r.selectBucket(ctx, parseBuckets(creation.Buckets)); err != nil {
		return err
	}
	progress := base.NewProgress(r.env, "backed up", "partitions", int(creation.Space))
	defer progress.Close()
	creation.Done = progress.Add
	if r.options.UndoPoint, err = r.repository.Create(ctx, cluster, creation); err != nil {
		return fmt.Errorf("nothing was rewound, because the backup for the undo point failed: %w", err)
	}
	return nil
}

// selectBucket resolves the selection, and finds out whether its bucket can change atomically.
func (r *rewinder) selectBucket(ctx context.Context, present bucketProperties) (err error) {
	o, saved := &r.options, parseBuckets(r.options.Past.Buckets)
	if o.Only, err = r.flags.parseSelection(); err != nil {
		return err
	}
	if db := r.flags.Database; db != nil {
		if o.Only.Bucket = bucket.RedisBucket(int(*db), saved.has); !saved.has(o.Only.Bucket) {
			o.Only.Bucket = bucket.RedisBucket(int(*db), present.has)
		}
		if !saved.has(o.Only.Bucket) && !present.has(o.Only.Bucket) {
			return base.WithExitCode(base.ExitNotFound, fmt.Errorf("neither the backup nor the cluster has Redis database %d: "+
				"check the number, or use --bucket if the nodes run with --redis-buckets", *db))
		}
	}
	b := saved.get(o.Only.Bucket) // a deleted bucket returns with these properties
	if o.PastPolicy = parsePolicy(b); present.has(b.Bucket) {
		b = present.get(b.Bucket)
	}
	o.Policy = parsePolicy(b)
	state, err := r.sendRequest(ctx, nil)
	switch {
	case err != nil:
		return err
	case b.Home == nil || !*b.Home:
		return r.requireStoppedWriters("bucket " + b.Bucket + " is not linearizable")
	case !state.Atomic:
		return r.requireStoppedWriters("a node runs release 0.5")
	}
	o.IsAtomic = true
	return nil
}

func parsePolicy(b schema.Bucket) bucket.Policy {
	if b.Policy == bucket.LWW.String() {
		return bucket.LWW
	}
	return bucket.Siblings
}

// requireStoppedWriters refuses a rewind that is not atomic for the given reason, unless the user has allowed that.
func (r *rewinder) requireStoppedWriters(reason string) error {
	if r.out.NotAtomic = cmp.Or(r.out.NotAtomic, reason); reason == "" || r.flags.WritersStopped || r.flags.DryRun {
		return nil
	}
	return base.Usagef("%s, so the rewind cannot be atomic: stop the clients that write these keys, and add --writers-stopped", reason)
}

func (r *rewinder) rewindKeys(ctx context.Context) error {
	state, err := r.sendRequest(ctx, nil)
	if err != nil {
		return err
	}
	progress := base.NewProgress(r.env, "compared", "partitions", len(r.options.Past.Parts))
	r.options.Now, r.options.Done = time.UnixMilli(state.Now), progress.Add
	plan, err := rewind.NewPlan(ctx, r.repository, r.options)
	progress.Close()
	if err != nil {
		return err
	}
	defer plan.Close()
	if !plan.HasKeys {
		return base.WithExitCode(base.ExitNotFound,
			fmt.Errorf("neither the backup nor the cluster has matching keys in bucket %q: check the names", r.options.Only.Bucket))
	}
	if err := r.requireStoppedWriters(plan.NotAtomic); err != nil {
		return err
	}
	r.cluster.SetRestoreSource(r.options.Past, true)
	r.cluster.dryRun, r.out.Result = r.flags.DryRun, plan.Expected
	r.out.Created, err = r.cluster.restoreBuckets(ctx, r.options.Only.Bucket, r.env.Stderr)
	if err != nil || r.flags.DryRun || plan.Expected.Total() == 0 {
		return err
	}
	return r.applyPlan(ctx, plan)
}

func (r *rewinder) applyPlan(ctx context.Context, plan *rewind.Plan) (err error) {
	r.out.UndoPoint, r.out.Undo = r.options.UndoPoint.ID, r.formatUndo()
	if !r.flags.IsJSON() { // print it before the first write, because the command may be killed
		base.Printf(r.env.Stdout, "to undo this rewind: %s\n", r.out.Undo)
	} else {
		base.Printf(r.env.Stderr, "the undo point is backup %s\n", r.out.UndoPoint)
	}
	progress := base.NewProgress(r.env, "rewound", "keys", plan.Expected.Total())
	defer progress.Close()
	r.out.Result, err = plan.Apply(ctx, func(ctx context.Context, body []byte) ([]schema.RewindStep, error) {
		got, err := r.sendRequest(ctx, body)
		return got.Steps, err
	}, progress.Add)
	if err != nil {
		return fmt.Errorf("%w; run the same command again to resume", err)
	}
	return nil
}

// formatUndo returns the command that rewinds the same keys to the undo point.
func (r *rewinder) formatUndo() string {
	c, only := r.flags, r.options.Only
	words := []string{"starling backup restore", base.ShellQuote(c.Place), "--rewind"}
	flags := [][2]string{
		{"at", r.options.UndoPoint.ID}, {"bucket", only.Bucket}, {"prefix", only.Prefix}, {"key", only.Name},
	}
	for _, endpoint := range c.Endpoint {
		flags = append(flags, [2]string{"endpoint", string(endpoint)})
	}
	flags = append(flags, [][2]string{{"key-file", c.KeyFile}, {"ca", c.CA}, {"token-file", c.TokenFile}, {"secret-file", c.SecretFile}}...)
	if c.AddressingStyle != "auto" {
		flags = append(flags, [2]string{"addressing-style", c.AddressingStyle})
	}
	for _, flag := range flags {
		if flag[1] != "" {
			words = append(words, "--"+flag[0]+"="+base.ShellQuote(flag[1]))
		}
	}
	if c.WritersStopped {
		words = append(words, "--writers-stopped")
	}
	if c.Force {
		words = append(words, "--force")
	}
	return strings.Join(words, " ")
}

// sendRequest sends steps to any member that can apply them, and retries until retryWindow has passed.
func (r *rewinder) sendRequest(ctx context.Context, body []byte) (schema.RewindResult, error) {
	for began, delay := time.Now(), minBackoff; ; delay = min(2*delay, maxBackoff) {
		seen, _ := r.cluster.failureState()
		got, err := r.tryMembers(ctx, body)
		if err == nil || !isRetryable(err) || time.Since(began) > retryWindow {
			return got, err
		}
		if err := cmp.Or(deadline.Sleep(ctx, delay), r.cluster.refreshCluster(ctx, seen)); err != nil {
			return got, err
		}
	}
}

func (r *rewinder) tryMembers(ctx context.Context, body []byte) (got schema.RewindResult, failure error) {
	members := r.cluster.reachableMembers()
	if len(members) == 0 {
		return got, base.WithExitCode(base.ExitNoResponse, errors.New("no member responds: see starling status"))
	}
	if i := slices.IndexFunc(members, func(o base.AdminEndpoint) bool { return o.Name == r.node }); i > 0 {
		members[0], members[i] = members[i], members[0]
	}
	for _, o := range members {
		attempt, cancel := context.WithTimeoutCause(ctx, backupRequestTimeout, base.TimeoutError(backupRequestTimeout))
		err := putJSON(attempt, fmt.Sprintf("%s/backup/rewind?writers_stopped=%t", o.URL, r.flags.WritersStopped), body, &got)
		cancel()
		if refusal, ok := errors.AsType[*kv.Error](err); ok && refusal.Code == schema.CodeNoRoute {
			continue
		}
		if r.node = o.Name; err == nil || !isRetryable(err) {
			return got, err
		}
		r.cluster.recordFailure(o.Name, err)
		failure = err
	}
	return got, cmp.Or(failure, errors.New("a rewind needs a node of release 0.6 or later: upgrade at least one"))
}
