package backupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/backup/rewind"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

// rewindFlags turn a restore into a rewind.
type rewindFlags struct {
	Rewind         bool `help:"Make the selected keys equal to the backup: overwrite, recreate and delete keys. Needs --at."`
	WritersStopped bool `needs:"rewind" help:"With --rewind: confirm that no client writes the keys, so the changes need not be atomic."`
	Force          bool `needs:"rewind" help:"With --rewind: also undo the writes that clients make while it runs, and list their keys."`
}

func (c *backupRestoreCmd) checkRewindFlags() error {
	switch {
	case !c.Rewind:
		return nil
	case c.Into != nil, c.OnlyLost, c.WithTokens:
		return base.Usagef("--rewind cannot be combined with --into, --only-lost or --with-tokens: run a separate restore for those")
	case c.Bucket == nil && c.Database == nil:
		return base.Usagef("--rewind applies to the keys of one bucket: add --bucket or --database")
	// The latest backup may be from after the mistake.
	case c.isLatest() || c.At == repository.Unfinished:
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

	isLinearizable bool // the bucket exists and has homes
}

// maxRewindAttempts limits how often a rewind starts again because a home has changed.
const maxRewindAttempts = 3

var errNothingToWrite = errors.New("the rewind needs no undo point")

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
	err := r.runAttempt(ctx)
	for attempt := 1; err == nil && r.out.LacksJournal && attempt < maxRewindAttempts; attempt++ {
		base.Printf(env.Stderr, "note: starting again, because a key group's home has changed or has lost track of the clients' writes\n")
		err = r.runAttempt(ctx)
	}
	if r.out.DiscardedKeys = slices.Compact(recordNames(r.out.Discarded)); ctx.Err() != nil {
		err = errors.New("interrupted: run the same command again to resume")
	}
	if err != nil {
		for _, key := range r.out.DiscardedKeys {
			base.Printf(env.Stderr, discardedFormat+"\n", key)
		}
		return err
	}
	r.out.ChangedKeys, r.out.FailedKeys = recordNames(r.out.Changed), convertFailures(r.out.Failures)
	return cmp.Or(c.Print(env.Stdout, r.out, r.out.printSummary), r.out.explainShortfall(c.Force, r.isLinearizable))
}

// runAttempt checks that the cluster can be rewound, backs it up, and writes the differences.
func (r *rewinder) runAttempt(ctx context.Context) error {
	nodes, err := Connect(ctx, r.flags.ClusterFlags)
	if err != nil {
		return err
	}
	creation := nodes.NewCreateOptions(ctx, r.env.Now(), node.Version())
	if r.cluster = nodes; r.options.Past.Cluster != creation.Cluster {
		return r.refuseOtherCluster(ctx)
	}
	if _, err := nodes.Summarize(ctx, []int{0}); err != nil { // fetches how often each bucket was deleted
		return err
	}
	creation.Deletes, creation.Settings = nodes.Deletes(), nodes.FetchSettings(ctx)
	if creation.Buckets, err = nodes.FetchBuckets(ctx); err != nil {
		return err
	}
	if err := r.selectBucket(ctx, parseBuckets(creation.Buckets)); err != nil {
		return err
	}
	if creation.Peers, err = nodes.FetchPeers(ctx); err != nil {
		return err
	}
	r.warnAboutLinks(creation.Peers)
	defer r.stopJournal(ctx)
	if err := r.startJournal(ctx); err != nil {
		return err
	}
	return r.rewindKeys(ctx, creation)
}

// refuseOtherCluster returns the error for a backup of another cluster, whose repository cannot hold this cluster's undo point.
func (r *rewinder) refuseOtherCluster(ctx context.Context) error {
	only, err := r.flags.resolveSelection(ctx, r.repository, r.options.Past)
	if err != nil {
		return base.Usagef("the backup is of another cluster, and only its own cluster can be rewound: %w", err)
	}
	return base.Usagef("the backup is of another cluster, and only its own cluster can be rewound: %s",
		r.flags.adviseReplacement(r.options.Past, only, r.cluster.ID()))
}

// startJournal makes the homes list the selected keys that clients write. A single key needs only its guard.
func (r *rewinder) startJournal(ctx context.Context) error {
	o := &r.options
	if o.Journal = 0; r.flags.DryRun || r.flags.WritersStopped || !r.isLinearizable || !kv.Grouped(o.Only.Bucket) || o.Only.Name != "" {
		return nil
	}
	o.Journal = rand.Uint32() | 1
	query := fmt.Sprintf("start_journal=%d&bucket=%s&prefix=%s", o.Journal, url.QueryEscape(o.Only.Bucket), url.QueryEscape(o.Only.Prefix))
	_, err := r.sendRequest(ctx, query, nil)
	return err
}

func (r *rewinder) stopJournal(ctx context.Context) {
	if r.options.Journal == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), base.RequestTimeout)
	defer cancel()
	var requests sync.WaitGroup
	for _, o := range r.cluster.ReachableMembers() {
		target := fmt.Sprintf("%s/backup/rewind?stop_journal=%d", o.URL, r.options.Journal)
		requests.Go(func() { _ = r.cluster.PutJSON(ctx, target, nil, &schema.RewindResult{}) }) // a journal also expires by itself
	}
	requests.Wait()
}

// rewindKeys takes the undo point, and applies the plan. The repository lists the undo point only if there is something to write.
func (r *rewinder) rewindKeys(ctx context.Context, creation repository.CreateOptions) error {
	var plan *rewind.Plan
	var refusal error
	progress := base.NewProgress(r.env, "backed up", "partitions", int(creation.Space))
	closeProgress := sync.OnceFunc(progress.Close)
	creation.IsUndoPoint, creation.Done = true, progress.Add
	creation.Confirm = func(undoPoint *backup.Manifest) error {
		closeProgress()
		if plan, refusal = r.makePlan(ctx, undoPoint); refusal == nil {
			refusal = r.acceptPlan(ctx, plan)
		}
		return refusal
	}
	undoPoint, err := r.repository.Create(ctx, r.cluster, creation)
	if closeProgress(); plan != nil {
		defer plan.Close()
	}
	switch {
	case errors.Is(refusal, errNothingToWrite):
		r.out.addAttempt(plan.Expected)
		return nil
	case refusal != nil:
		return refusal
	case err != nil:
		return fmt.Errorf("the rewind has stopped, because the backup for the undo point failed: %w", err)
	}
	r.announceUndoPoint(undoPoint.ID)
	return r.applyPlan(ctx, plan)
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
	o.Policy, r.isLinearizable = parsePolicy(b), present.has(b.Bucket) && b.Home != nil && *b.Home
	if _, err := r.sendRequest(ctx, "", nil); err != nil { // a refusal should come before the undo point is stored
		return err
	}
	if b.Home == nil || !*b.Home {
		return r.requireStoppedWriters("bucket " + b.Bucket + " is not linearizable")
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

func (r *rewinder) makePlan(ctx context.Context, undoPoint *backup.Manifest) (*rewind.Plan, error) {
	state, err := r.sendRequest(ctx, "", nil)
	if err != nil {
		return nil, err
	}
	modes, err := r.cluster.fetchLinkModes(ctx)
	if err != nil {
		return nil, err
	}
	r.options.LinkMode = modes[r.options.Only.Bucket]
	r.out.Unreachable = slices.SortedFunc(maps.Keys(undoPoint.Unreachable), base.CompareNames)
	progress := base.NewProgress(r.env, "compared", "partitions", len(r.options.Past.Parts))
	defer progress.Close()
	r.options.UndoPoint, r.options.Now, r.options.Done = undoPoint, time.UnixMilli(state.Now), progress.Add
	return rewind.NewPlan(ctx, r.repository, r.options)
}

// acceptPlan returns nil if the plan is to be applied. It recreates a deleted bucket.
func (r *rewinder) acceptPlan(ctx context.Context, plan *rewind.Plan) error {
	if !plan.HasKeys && (r.isLinearizable || len(r.out.Unreachable) == 0) {
		return base.WithExitCode(base.ExitNotFound,
			fmt.Errorf("neither the backup nor the cluster has matching keys in bucket %q: check the names", r.options.Only.Bucket))
	}
	if err := r.requireStoppedWriters(plan.NotAtomic); err != nil {
		return err
	}
	r.cluster.SetRestoreSource(r.options.Past, true)
	r.cluster.DryRun = r.flags.DryRun
	created, err := r.cluster.restoreBuckets(ctx, r.options.Only.Bucket, r.env.Stderr)
	if err == nil { // a rewind writes through the homes, so these need not wait for the keys
		err = r.cluster.restoreUniqueIndexes(ctx, r.options.Only.Bucket, created, r.env.Stderr)
	}
	if r.out.Created = append(r.out.Created, created...); err == nil && (r.flags.DryRun || plan.Expected.Total() == 0) {
		return errNothingToWrite
	}
	return err
}

// announceUndoPoint must precede the first write, because the command may be killed.
func (r *rewinder) announceUndoPoint(id string) {
	if r.out.UndoPoint != "" {
		base.Printf(r.env.Stderr, "note: backup %s has the writes that clients made since the first undo point\n", id)
		return
	}
	if r.out.UndoPoint, r.out.Undo = id, r.formatUndo(id); r.flags.IsJSON() {
		base.Printf(r.env.Stderr, "the undo point is backup %s\n", id)
	} else {
		base.Printf(r.env.Stdout, "to undo this rewind: %s\n", r.out.Undo)
	}
}

func (r *rewinder) applyPlan(ctx context.Context, plan *rewind.Plan) error {
	progress := base.NewProgress(r.env, "rewound", "keys", plan.Expected.Total())
	defer progress.Close()
	result, err := plan.Apply(ctx, func(ctx context.Context, body []byte) ([]schema.RewindStep, error) {
		got, err := r.sendRequest(ctx, "writers_stopped="+strconv.FormatBool(r.flags.WritersStopped), body)
		return got.Steps, err
	}, progress.Add)
	if r.out.addAttempt(result); err != nil {
		return fmt.Errorf("%w; run the same command again to resume", err)
	}
	return nil
}

// formatUndo returns the command that rewinds the same keys to the undo point.
func (r *rewinder) formatUndo(undoPoint string) string {
	c, only := r.flags, r.options.Only
	words := []string{"starling backup restore %s --rewind"}
	flags := [][2]string{
		{"at", undoPoint}, {"bucket", only.Bucket}, {"prefix", only.Prefix}, {"key", only.Name},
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
			words = append(words, "--"+flag[0]+"="+shell.Quote(flag[1]))
		}
	}
	if c.WritersStopped {
		words = append(words, "--writers-stopped")
	}
	if c.Force {
		words = append(words, "--force")
	}
	return shell.Command(strings.Join(words, " "), c.Place)
}

// sendRequest sends steps to any member that can apply them, and retries for a while.
func (r *rewinder) sendRequest(ctx context.Context, query string, body []byte) (got schema.RewindResult, err error) {
	err = r.cluster.CallUntilAccepted(ctx, func() error {
		got, err = r.tryMembers(ctx, query, body)
		return err
	})
	return got, err
}

func (r *rewinder) tryMembers(ctx context.Context, query string, body []byte) (got schema.RewindResult, failure error) {
	members := r.cluster.ReachableMembers()
	if len(members) == 0 {
		return got, &cluster.NoResponseError{Err: errors.New("no member responds: see starling status")}
	}
	if i := slices.IndexFunc(members, func(o cluster.Member) bool { return o.Name == r.node }); i > 0 {
		members[0], members[i] = members[i], members[0]
	}
	for _, o := range members {
		attempt, cancel := context.WithTimeoutCause(ctx, cluster.RequestTimeout, base.TimeoutError(cluster.RequestTimeout))
		err := r.cluster.PutJSON(attempt, o.URL+"/backup/rewind?"+query, body, &got)
		cancel()
		if err != nil && body != nil && r.flags.Force {
			base.Printf(r.env.Stderr, "warning: a request to %s has failed, so the list of keys with discarded writes may be incomplete\n", o.Name)
		}
		if r.node = o.Name; err == nil || !cluster.IsRetryable(err) {
			return got, err
		}
		r.cluster.RecordFailure(o.Name, err)
		failure = err
	}
	return got, failure
}
