package backupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

// BackupCmd implements starling backup.
type BackupCmd struct {
	Create  backupCreateCmd  `cmd:"" help:"Back up the cluster, writing only the changes since the last backup."`
	Follow  backupFollowCmd  `cmd:"" help:"Store a restore point every few seconds."`
	Restore backupRestoreCmd `cmd:"" help:"Restore the data that the cluster is missing, or rewind keys."`
	List    backupListCmd    `cmd:"" help:"List the backups and restorable periods in a repository."`
	Verify  backupVerifyCmd  `cmd:"" help:"Check a backup for damage."`
	Get     backupGetCmd     `cmd:"" help:"Print one key from a backup."`
	Prune   backupPruneCmd   `cmd:"" help:"Delete old backups and restore points."`
}

// Help returns the long description that --help prints for the command.
func (*BackupCmd) Help() string {
	return `Backups are stored in a repository, which is a directory or s3://BUCKET/PREFIX.

Examples:
  starling backup create /backup/shop
  starling backup restore /backup/shop
  starling backup get /backup/shop carts/ann`
}

// repositoryFlags select the backup repository and its encryption key.
type repositoryFlags struct {
	Place   string `arg:"" help:"The repository: a directory, or s3://BUCKET/PREFIX."`
	KeyFile string `type:"path" env:"STARLING_BACKUP_KEY_FILE" placeholder:"FILE" help:"Encrypt and decrypt with this age key."`

	AddressingStyle string `enum:"auto,path,virtual" default:"auto" env:"STARLING_BACKUP_ADDRESSING_STYLE" help:"How to address the S3 bucket: auto, path or virtual (in the host name)."` //nolint:lll // a struct tag cannot be split
}

func (c repositoryFlags) openRepository(env *base.Env) (*repository.Repository, error) {
	return base.OpenRepository(c.Place, "--key-file", c.KeyFile, repository.Options{
		Getenv: env.Getenv, Addressing: c.AddressingStyle, OnWait: base.NewWaitReporter(env),
	})
}

type backupCreateCmd struct {
	base.ClusterFlags
	base.OutputFlags
	repositoryFlags

	Full            bool `help:"Write all data again, for example after the repository was damaged."`
	RequireComplete bool `hidden:"" help:"Exit with code 1 if the backup is incomplete, which is the default."`
	WithTokens      bool `help:"Include the hashes and grants of the access tokens. Needs the cluster secret or an admin token."`
}

// Help returns the long description that --help prints for the command.
func (*backupCreateCmd) Help() string {
	return `The backup contains every write that was acknowledged before it began, because one replica
of each partition first merges the data of the others. The cluster keeps serving, and client
requests have priority. If a node fails, the backup continues on another one. If the command
is interrupted, run it again to resume. When it finishes, the nodes record the time, so that
starling doctor and the alerts can tell how old the latest backup is.

If too many replicas are down, the backup is stored as incomplete, and the exit code is 1.

Examples:
  starling backup create /backup/shop
  starling backup create s3://backups/shop --key-file shop.key`
}

// Run creates a backup.
func (c *backupCreateCmd) Run(ctx context.Context, env *base.Env) error {
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	m, err := c.createBackup(ctx, env, v, nil)
	if err != nil {
		return base.ExplainRefusal(ctx, err)
	}
	return c.printResult(ctx, env, v, m)
}

// createBackup backs up the cluster, and notifies the nodes. chain is nil unless a follower's segments will build on the backup.
func (c *backupCreateCmd) createBackup(
	ctx context.Context, env *base.Env, v *repository.Repository, chain *backup.Link,
) (*backup.Manifest, error) {
	source, err := Connect(ctx, c.ClusterFlags)
	if err != nil {
		return nil, err
	}
	creation := source.NewCreateOptions(ctx, env.Now(), node.Version())
	progress := base.NewProgress(env, "backed up", "partitions", int(creation.Space))
	creation.Chain, creation.Done, creation.Full = chain, progress.Add, c.Full
	m, recorded, err := source.CreateBackup(ctx, v, creation, c.WithTokens)
	progress.Close()
	if ctx.Err() != nil && c.Full {
		return nil, errors.New("interrupted: run the command again without --full to resume")
	}
	if ctx.Err() != nil {
		return nil, errors.New("interrupted: run the same command again to resume")
	}
	if err != nil {
		return nil, err
	}
	if !recorded {
		base.Printf(env.Stderr, "warning: no node recorded this backup, so starling doctor and alerts still use the previous one\n")
	}
	return m, nil
}

// printResult describes a new backup, and says what it lacks.
func (c *backupCreateCmd) printResult(ctx context.Context, env *base.Env, v *repository.Repository, m *backup.Manifest) error {
	warnAboutUnreachable(env.Stderr, m)
	warnAboutGaps(env.Stderr, m.Gaps())
	err := c.Print(env.Stdout, summarizeBackup(m), func(p *base.Page) {
		keys := english.Plural(int(m.Keys), "key", "")
		p.Linef("%s  %s, %s new of %s, %s", m.ID, keys, humanize.IBytes(m.New), humanize.IBytes(m.Bytes), describeCoverage(m))
	})
	return cmp.Or(err, checkComplete(ctx, v, m, repository.Selection{}))
}

// warnAboutUnreachable prints a warning if some members could not be read during the backup. The exit code
// stays 0, because the backup still has every write that also reached another member.
func warnAboutUnreachable(to io.Writer, m *backup.Manifest) {
	if len(m.Unreachable) > 0 {
		base.Printf(to, "warning: the backup lacks any data that only %s had: see starling status, and run the same command again "+
			"once all members are up\n", unreachableNames(m))
	}
}

// backupSummary is the JSON output for one backup.
type backupSummary struct {
	ID    string         `json:"id"`
	Time  string         `json:"time"`
	Keys  uint64         `json:"keys"`
	New   uint64         `json:"new_bytes"`
	Bytes uint64         `json:"bytes"`
	Away  map[string]int `json:"away,omitempty"`
	Error string         `json:"error,omitempty"`

	Complete  bool        `json:"complete"` // false if the backup is damaged
	Damaged   bool        `json:"damaged,omitempty"`
	Gaps      backup.Gaps `json:"incomplete_partitions,omitempty"`
	HasTokens bool        `json:"has_tokens,omitempty"`
	UndoPoint bool        `json:"undo_point,omitempty"`
	// Periods lists the restorable periods whose first restore point builds on this backup.
	Periods []repository.Period `json:"restorable,omitempty"`
}

func summarizeBackup(m *backup.Manifest) backupSummary {
	return backupSummary{
		ID: m.ID, Time: m.Time.UTC().Format("2006-01-02T15:04:05Z"), Keys: m.Keys, New: m.New, Bytes: m.Bytes, Away: m.Unreachable,
		Complete: m.IsComplete(), Gaps: m.Gaps(), HasTokens: len(m.Access) > 0, UndoPoint: m.IsUndoPoint,
	}
}

// describeCoverage returns a phrase that says whether the backup read all replicas, and names the nodes that
// it missed.
func describeCoverage(m *backup.Manifest) string {
	if !m.IsComplete() {
		return describeCompleteness(m)
	}
	if len(m.Unreachable) == 0 {
		return "all replicas read"
	}
	return fmt.Sprintf("unreachable: %s; data that only they have is missing", unreachableNames(m))
}

func unreachableNames(m *backup.Manifest) string {
	return strings.Join(slices.SortedFunc(maps.Keys(m.Unreachable), base.CompareNames), ", ")
}

type backupRestoreCmd struct {
	base.ClusterFlags
	base.OutputFlags
	repositoryFlags
	backupIDFlag
	selectionFlags
	rewindFlags

	Deleted bool `help:"Also restore the data that was deleted since the backup."`
	DryRun  bool `help:"Report what the restore would do, and write nothing."`

	NonAtomic bool `needs:"deleted,into" excludes:"rewind" help:"With --deleted or --into: also write keys that need several steps."`

	OnlyLost   bool `help:"Restore only the data that was lost from a newer backup, which was restored before."`
	WithTokens bool `help:"Also restore the access tokens, except revoked ones. Needs the cluster secret or an admin token."`
}

// Help returns the long description that --help prints for the command.
func (*backupRestoreCmd) Help() string {
	return `A restore keeps data that was written between the backup and the restore. Keys that
were deleted in that time are listed and skipped. To restore them too, add --deleted, and
give --at a backup or time from before the delete.

To undo a mistake, use --rewind. It also undoes later writes to the selected keys, and prints
the command that brings them back.

Examples:
  starling backup restore /backup/shop
  starling backup restore /backup/shop --deleted --at 2026-12-20T0300
  starling backup restore /backup/shop --rewind --at 2026-12-20T0300 --database 0
  starling backup restore /backup/shop --deleted --at 2026-12-20T0300 --bucket carts --key ann
  starling backup restore /backup/shop --bucket carts --into carts-old --dry-run
  starling backup restore /backup/shop --at 2026-12-20T0300`
}

// RestoreResult is the JSON output of backup restore.
type RestoreResult struct {
	repository.RestoreResult

	ID      string         `json:"id"`
	DryRun  bool           `json:"dry_run,omitempty"`
	Created []string       `json:"created_buckets,omitempty"`
	Deleted []string       `json:"maybe_deleted,omitempty"`
	Changed []string       `json:"changed,omitempty"`
	Failed  []base.Failure `json:"failures,omitempty"`
	Older   []string       `json:"older_values,omitempty"`
	Tokens  []string       `json:"restored_tokens,omitempty"`
	Skipped []string       `json:"skipped_linked_buckets,omitempty"`
	Gaps    backup.Gaps    `json:"incomplete_partitions,omitempty"`
}

// Run restores a backup.
func (c *backupRestoreCmd) Run(ctx context.Context, env *base.Env) error {
	if err := c.checkRewindFlags(); err != nil {
		return err
	}
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	defer v.ClosePoints()
	if c.Bucket != nil || c.Database != nil {
		c.findBucket = c.findSelectedBucket
	}
	m, err := c.openBackup(ctx, env, v)
	if err != nil {
		return err
	}
	if c.Rewind {
		return base.ExplainRefusal(ctx, c.runRewind(ctx, env, v, m))
	}
	return base.ExplainRefusal(ctx, c.runRestore(ctx, env, v, m))
}

// runRestore restores the data of the backup m that the cluster lacks.
func (c *backupRestoreCmd) runRestore(ctx context.Context, env *base.Env, v *repository.Repository, m *backup.Manifest) (err error) {
	options := repository.RestoreOptions{Manifest: m, Now: env.Now(), OnlyLost: c.OnlyLost}
	if options.Only, err = c.resolveSelection(ctx, v, m); err != nil {
		return err
	}
	if c.Into != nil && *c.Into != options.Only.Bucket {
		options.TargetBucket = *c.Into
	}
	options.Deleted = c.Deleted || options.TargetBucket != ""
	out, err := c.restore(ctx, env, v, options)
	if ctx.Err() != nil {
		return errors.New("interrupted: run the same command again to resume")
	}
	if err != nil {
		return err
	}
	if !c.DryRun {
		noteDamage(ctx, env, v, m, out.RestoreResult.Failed)
	}
	if err := c.Print(env.Stdout, out, func(p *base.Page) { printRestoreResult(p, out, options) }); err != nil {
		return err
	}
	if c.Deleted && c.isLatest() && out.RestoreResult.Restored == 0 && len(out.Failed) == 0 {
		base.Printf(env.Stderr, "note: the latest backup or restore point may be from after the delete: "+
			"find an earlier one with starling backup list, and choose it with --at\n")
	}
	return errors.Join(explainShortfall(ctx, v, options, out.RestoreResult), explainSkipped(out.Skipped))
}

// prepareTarget creates the missing buckets and restores the access tokens.
func (c *backupRestoreCmd) prepareTarget(
	ctx context.Context, env *base.Env, v *repository.Repository, target *Cluster, options repository.RestoreOptions,
) (created, tokens []string, err error) {
	if len(options.Unreachable) > 0 {
		base.Printf(env.Stderr, "warning: the backup lacks any data that only %s had\n", unreachableNames(options.Manifest))
	}
	var saved access.Table
	if c.WithTokens {
		if saved, err = loadTokens(ctx, v, options.Manifest, env.Stderr); err != nil {
			return nil, nil, err
		}
	} else if len(options.Access) > 0 && options.Cluster != target.ID() {
		base.Printf(env.Stderr, "note: the backup has access tokens: add --with-tokens to restore them\n")
	}
	if created, err = target.restoreBuckets(ctx, options.Only.Bucket, env.Stderr); err == nil && c.WithTokens {
		tokens, err = target.restoreTokens(ctx, env, saved)
	}
	return created, tokens, err
}

// restore connects to the cluster, creates the missing buckets and restores the records.
func (c *backupRestoreCmd) restore(
	ctx context.Context, env *base.Env, v *repository.Repository, options repository.RestoreOptions,
) (out RestoreResult, err error) {
	target, err := Connect(ctx, c.ClusterFlags)
	if err != nil {
		return out, err
	}
	target.SetRestoreSource(options.Manifest, options.Deleted)
	target.Into, target.DryRun, target.NonAtomic = options.TargetBucket, c.DryRun, c.NonAtomic
	restored, suspended := target.ProbeMembers(ctx)
	if options.Newer, err = target.findNewerRestores(ctx, v, options, restored, env.Stderr); err != nil {
		return out, err
	}
	if c.needsAdvice(options, suspended) && c.hasData(ctx, target, options.Only) {
		base.Printf(env.Stderr, "note: the target has data, and a restore neither removes nor overwrites any: %s\n",
			c.adviseReplacement(options.Manifest, options.Only, target.ID()))
	}
	created, tokens, err := c.prepareTarget(ctx, env, v, target, options)
	if err != nil {
		return out, err
	}
	verb := "checked"
	if !c.DryRun {
		verb = "restored"
		target.AnnounceRestore(ctx, schema.RestoreHeader{Source: describeRestore(options)})
	}
	progress := base.NewProgress(env, verb, "partitions", len(options.Parts))
	options.Target, options.Into, options.Done = target, target.Space(), progress.Add
	got, err := v.Restore(ctx, options)
	progress.Close()
	if err != nil {
		return out, err
	}
	gaps := options.Only.FindGaps(options.Manifest)
	switch {
	case c.DryRun, len(got.Failed) > 0, len(gaps) > 0: // after a failure, garbage collection stays suspended for the operator's next restore
	case suspended && options.Only.Bucket != "":
		base.Printf(env.Stderr, "note: an earlier restore was interrupted or left gaps, so garbage collection stays paused "+
			"for a day, or until a whole backup is restored\n")
	default:
		target.AnnounceRestore(ctx, schema.RestoreHeader{Finished: true})
	}
	if len(got.Failed) == 0 { // otherwise the next restore must still merge records
		if err := target.restoreUniqueIndexes(ctx, options.Only.Bucket, created, env.Stderr); err != nil {
			return out, err
		}
	}
	return RestoreResult{
		RestoreResult: got, ID: options.ID, DryRun: c.DryRun, Created: created, Tokens: tokens, Gaps: gaps, Older: recordNames(got.Older),
		Deleted: recordNames(got.Deleted), Changed: recordNames(got.Changed), Failed: convertFailures(got.Failed), Skipped: target.listSkipped(),
	}, nil
}

// needsAdvice reports whether the operator may want to replace the target's data. That advice would do harm while the operator fills
// the gaps that an unfinished restore of a newer backup has left.
func (c *backupRestoreCmd) needsAdvice(options repository.RestoreOptions, hasUnfinishedRestore bool) bool {
	fillsGaps := c.OnlyLost || (len(options.Newer) > 0 && hasUnfinishedRestore)
	return options.TargetBucket == "" && !fillsGaps
}

// hasData reports whether the selected keys exist in the cluster or, without a selection, any record does. It returns false if it
// cannot find out quickly, because the result decides only about a note.
func (c *backupRestoreCmd) hasData(ctx context.Context, target *Cluster, only repository.Selection) (found bool) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	if only.Bucket != "" {
		_ = c.WithClient(ctx, func(cl *client.Client) error {
			for key, err := range cl.List(ctx, only.Bucket, client.List{Prefix: only.Prefix + only.Name, Page: 1}) {
				found = err == nil && (only.Name == "" || key.Name == only.Name)
				break
			}
			return nil
		})
		return found
	}
	const partitionsPerRequest = 64
	all := make([]int, target.Space())
	for p := range all {
		all[p] = p
	}
	for some := range slices.Chunk(all, partitionsPerRequest) {
		summaries, err := target.Summarize(ctx, some)
		if err != nil || slices.ContainsFunc(summaries, func(s backup.Summary) bool { return s.Tree.Count() > 0 }) {
			return err == nil
		}
	}
	return false
}

// adviseReplacement says how to make the selected keys of the cluster with the given ID equal to the backup m.
func (c *backupRestoreCmd) adviseReplacement(m *backup.Manifest, only repository.Selection, clusterID string) string {
	name := cmp.Or(only.Bucket, "BUCKET")
	selection, removal := shell.Flag("--bucket", name), shell.Command("starling bucket delete %s --with-keys", name)
	switch {
	case only.Name != "":
		selection += " --key=" + shell.Quote(only.Name)
		removal = shell.Command("starling delete --items %s", only.Bucket+"/"+only.Name)
	case only.Prefix != "":
		selection += " --prefix=" + shell.Quote(only.Prefix)
		removal = shell.Command("starling delete %s --prefix="+shell.Quote(only.Prefix), name)
	}
	restore := "starling backup restore %s --at " + m.ID + " " + selection
	if m.Cluster == clusterID {
		return "to make the keys equal to the backup, run " + shell.Command(restore+" --rewind", c.Place)
	}
	return "to make the keys equal to the backup, stop their writers, back up this cluster to its own repository, run " + removal +
		", and then run " + shell.Command(restore+" --deleted", c.Place)
}

// explainShortfall returns an error that names the remedy if a restore lacks records or partitions.
func explainShortfall(ctx context.Context, v *repository.Repository, o repository.RestoreOptions, got repository.RestoreResult) error {
	incomplete := checkComplete(ctx, v, o.Manifest, o.Only)
	err := errors.Join(explainFailures(got), incomplete)
	needsOlder := incomplete != nil || slices.ContainsFunc(got.Failed, func(f repository.Failure) bool { return repository.IsLost(f.Err) })
	if needsOlder && o.Deleted && o.TargetBucket == "" {
		return fmt.Errorf("%w; add --only-lost when you restore an older backup with --deleted", err)
	}
	return err
}

// explainFailures returns an error that names the remedy if some records were not restored.
func explainFailures(got repository.RestoreResult) error {
	if len(got.Failed) == 0 {
		return nil
	}
	remedy := "correct the listed failures, and run the same command again once the cluster is healthy"
	if slices.ContainsFunc(got.Failed, func(f repository.Failure) bool { return client.CodeOf(f.Err) == kv.CodeTaken }) {
		remedy = "change the keys that hold the same unique values, or drop the index with starling index drop, and run the same command again"
	}
	if slices.ContainsFunc(got.Failed, func(f repository.Failure) bool { return strings.Contains(f.Err.Error(), "--non-atomic") }) {
		remedy = "run the same command with --non-atomic, if clients may see the listed keys partly written"
	}
	if slices.ContainsFunc(got.Failed, func(f repository.Failure) bool { return errors.Is(f.Err, repository.ErrMixedList) }) {
		remedy = "delete these lists and streams, and run the same command with --deleted --only-lost"
	}
	if slices.ContainsFunc(got.Failed, func(f repository.Failure) bool { return repository.IsLost(f.Err) }) {
		remedy = "an older backup may have them: find it with starling backup list, and restore it with --at"
	}
	return fmt.Errorf("%s not restored: %s", english.Plural(len(got.Failed), "record was", "records were"), remedy)
}

// recordNames sorts keys and returns their names.
func recordNames(keys []kv.Key) (names []string) {
	slices.SortFunc(keys, kv.Key.Compare)
	for _, key := range keys {
		names = append(names, key.String())
	}
	return names
}

// printRestoreResult prints the result of a restore. With --deleted, it also lists the keys that were skipped
// because they have newer data. An operator who uses that flag wants specific keys back, and needs to know
// which ones were not restored.
func printRestoreResult(p *base.Page, r RestoreResult, options repository.RestoreOptions) {
	restored, created, changed := "restored ", "created", "changed since"
	if r.DryRun {
		restored, created = "dry run: would restore ", "would create"
	}
	if options.TargetBucket != "" {
		changed = "different in the target"
	}
	counts := []string{restored + humanize.Comma(int64(r.RestoreResult.Restored)), "already present " + humanize.Comma(int64(r.Present))}
	for _, skipped := range []struct {
		label string
		count int
	}{{changed, len(r.Changed)}, {"expired", int(r.Expired)}, {"maybe deleted", len(r.Deleted)}} {
		if skipped.count > 0 {
			counts = append(counts, skipped.label+" "+humanize.Comma(int64(skipped.count)))
		}
	}
	p.Linef("%s", strings.Join(counts, ", "))
	if len(r.Created) > 0 && (r.DryRun || options.TargetBucket != "") {
		p.Linef("%s %s %s", created, english.PluralWord(len(r.Created), "bucket", ""), strings.Join(r.Created, ", "))
	}
	if options.Deleted {
		listSkippedKeys(p, changed, r.RestoreResult.Changed)
	}
	if n := listSkippedKeys(p, "maybe deleted", r.RestoreResult.Deleted); n > 0 {
		p.Linef("skipped the deleted data of %s: to restore it, run the same command with --deleted", english.Plural(n, "key", ""))
	}
	for _, key := range r.Older {
		p.Linef("older value: %s", key)
	}
	if len(r.Tokens) > 0 {
		p.Linef("%s%s", restored, english.Plural(len(r.Tokens), "access token", ""))
	}
	base.PrintFailures(p, r.Failed)
}

// listSkippedKeys prints the first few keys that the sorted records belong to, and returns the total number
// of distinct keys.
func listSkippedKeys(p *base.Page, label string, records []kv.Key) int {
	keys := slices.CompactFunc(slices.Clone(records), func(a, b kv.Key) bool { return a.Own() == b.Own() })
	for _, key := range keys[:min(len(keys), base.MaxListed)] {
		p.Linef("%s: %v", label, key.Own())
	}
	if len(keys) > base.MaxListed {
		p.Linef("and %d more: -o json lists all", len(keys)-base.MaxListed)
	}
	return len(keys)
}

func convertFailures(all []repository.Failure) []base.Failure {
	out := make([]base.Failure, len(all))
	for i, f := range all {
		out[i] = base.Failure{Error: f.Err.Error()}
		if f.Key != (kv.Key{}) {
			out[i].Key = f.Key.String()
		}
	}
	slices.SortFunc(out, func(a, b base.Failure) int { return cmp.Compare(a.Key, b.Key) })
	return out
}

type backupListCmd struct {
	base.OutputFlags
	repositoryFlags
}

// Run lists the backups.
func (c *backupListCmd) Run(ctx context.Context, env *base.Env) error {
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	history, err := v.LoadHistory(ctx)
	if err := cmp.Or(err, history.CheckKey()); err != nil {
		return err
	}
	warnOfLostPoint(env, history)
	warnOfClocks(env, history)
	all, periods := history.Backups, history.ListPeriods()
	out := make([]backupSummary, len(all))
	for i, s := range all {
		if s.Err != nil {
			out[i] = backupSummary{ID: s.ID, Error: s.Err.Error(), Damaged: repository.IsLost(s.Err)}
		} else {
			out[i] = summarizeBackup(s.Manifest)
			out[i].Complete, out[i].Damaged = out[i].Complete && !s.IsDamaged, s.IsDamaged
			out[i].Periods = slices.DeleteFunc(slices.Clone(periods), func(p repository.Period) bool { return p.Backup != s.ID })
		}
	}
	return c.Print(env.Stdout, out, func(p *base.Page) {
		p.AddRow("BACKUP", "KEYS", "NEW", "TOTAL", "NODES MISSED", "STATE")
		for i, s := range all {
			if s.Err != nil {
				p.AddRow(s.ID, "cannot be read: "+out[i].Error)
				continue
			}
			p.AddRow(s.ID, humanize.Comma(int64(s.Keys)), humanize.IBytes(s.New), humanize.IBytes(s.Bytes), len(s.Unreachable),
				describeState(s))
		}
		printPeriods(p, periods)
	})
}

// describeState never calls an undo point or a damaged backup complete, because operators look for that word when they choose one.
func describeState(b repository.ListEntry) string {
	m := b.Manifest
	switch {
	case b.IsDamaged && m.IsUndoPoint:
		return "undo point, damaged"
	case b.IsDamaged:
		return "damaged"
	case !m.IsUndoPoint:
		return describeCompleteness(m)
	case m.IsComplete():
		return "undo point"
	}
	return "undo point, " + describeCompleteness(m)
}

type backupGetCmd struct {
	base.OutputFlags
	repositoryFlags
	backupIDFlag

	Key base.KeyArg `arg:"" placeholder:"BUCKET/KEY" help:"The key, as BUCKET/KEY."`
}

// Help returns the long description that --help prints for the command.
func (*backupGetCmd) Help() string {
	return `Prints the key's value. If the key has siblings or a collection, or with -o json, it prints all
of the key's records in the backup's own format instead. A counter prints as its total.`
}

// Run prints a key as it is stored in a backup.
func (c *backupGetCmd) Run(ctx context.Context, env *base.Env) error {
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	defer v.ClosePoints()
	c.findBucket = func(*backup.Manifest) string { return c.Key.Bucket }
	m, err := c.openBackup(ctx, env, v)
	if err != nil {
		return err
	}
	records, err := v.Find(ctx, m, kv.Key(c.Key))
	if err != nil {
		return err
	}
	// If the key's partition is incomplete, the output may be outdated, and a missing key may have existed.
	return cmp.Or(checkComplete(ctx, v, m, repository.Selection{Bucket: c.Key.Bucket, Name: c.Key.Name}), c.printKey(env, m, records))
}

func (c *backupGetCmd) printKey(env *base.Env, m *backup.Manifest, records []backup.Record) error {
	values, hasItems := findVisible(m, records)
	if len(records) == 0 || (len(values) == 0 && !hasItems && !c.IsJSON()) {
		return base.WithExitCode(base.ExitNotFound, fmt.Errorf("backup %s does not contain %v", m.ID, kv.Key(c.Key)))
	}
	if len(values) == 1 && !hasItems && !c.IsJSON() {
		return base.WriteValue(env, values[0])
	}
	for _, r := range records {
		if err := base.WriteValue(env, r.Raw); err != nil {
			return err
		}
	}
	return nil
}

// findVisible returns the values that a read of a key would have returned at the time of the backup, and whether the key
// had collection items. The key's own record, if any, must come first.
func findVisible(m *backup.Manifest, records []backup.Record) (values [][]byte, hasItems bool) {
	var own backup.Record
	if len(records) > 0 && records[0].Key.Kind == 0 {
		own = records[0]
	}
	policy := bucket.Siblings
	if m.FindLWWBuckets()[own.Key.Bucket] {
		policy = bucket.LWW
	}
	versions, _ := coordinator.VisibleValues(policy, own.Record, m.Time)
	for _, v := range versions {
		data := v.Value.Inline
		if i := slices.IndexFunc(own.Blobs, func(b kv.Blob) bool { return b.Dot == v.Dot }); i >= 0 {
			data = own.Blobs[i].Data
		}
		values = append(values, data)
	}
	since, collections := own.Record.Over(kv.Instant(m.Time.UnixMilli())), kv.CollectionKinds()
	isVisibleItem := func(r backup.Record) bool { return slices.Contains(collections, r.Key.Kind) && r.Record.Shows(since) }
	return values, slices.ContainsFunc(records, isVisibleItem)
}
