package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/duration"
)

// latestPoint is the value of --at that selects the most recent restore point.
const latestPoint = "latest"

// backupIDFlag selects one backup or restore point in a repository.
type backupIDFlag struct {
	At         string `placeholder:"ID|TIME" help:"A backup's ID, a time with a zone, or latest. Default: the latest restore point or backup."` //nolint:lll // a struct tag cannot be split
	AllowOlder bool   `help:"Accept a restore point that is more than a minute older than the time in --at."`

	// findBucket is set if the command needs only one bucket of a backup, and returns its name.
	findBucket func(*backup.Manifest) string
}

// openBackup returns the selected backup. The caller must call v.ClosePoints.
func (f backupIDFlag) openBackup(ctx context.Context, env *base.Env, v *repository.Repository) (m *backup.Manifest, err error) {
	if f.isLatest() || strings.Contains(f.At, ":") { // an ID has no colon
		return f.openPoint(ctx, env, v)
	}
	return v.Choose(ctx, f.At)
}

func (f backupIDFlag) isLatest() bool { return f.At == "" || f.At == latestPoint }

func (f backupIDFlag) parseTime() (time.Time, error) {
	if f.isLatest() {
		return repository.EndOfTime, nil
	}
	at, err := time.Parse(time.RFC3339, f.At)
	if err != nil {
		return at, base.Usagef("--at %s: write the time with seconds and a zone, such as 2026-12-31T14:05:00Z or 2026-12-31T15:05:00+01:00", f.At)
	}
	return at, nil
}

func (f backupIDFlag) openPoint(ctx context.Context, env *base.Env, v *repository.Repository) (m *backup.Manifest, err error) {
	at, err := f.parseTime()
	if err != nil {
		return nil, err
	}
	history, err := v.LoadHistory(ctx)
	if err == nil {
		err = history.CheckKey()
	}
	if err != nil {
		return nil, err
	}
	p, skipped, err := v.SelectPoint(ctx, history, at)
	switch {
	case errors.Is(err, repository.ErrNoBackup) && f.isLatest():
		return v.Choose(ctx, "") // explains what is missing or damaged
	case errors.Is(err, repository.ErrNoBackup):
		return nil, fmt.Errorf("%w or restore point for --at %s in %v: see starling backup list", err, f.At, v)
	case err != nil:
		return nil, err
	case skipped != nil:
		base.Printf(env.Stderr, "warning: skipped a later restore point, which is damaged: --at %s selects its intact keys\n",
			skipped.Ended.UTC().Format(time.RFC3339Nano))
	}
	if f.At != "" || p.Base().Chain != nil {
		base.Printf(env.Stderr, "restore point %s has every write before %s\n", formatRestorable(p.Ended), p.Oldest.UTC().Format(time.RFC3339))
	}
	warnOfClocks(env, history)
	return f.openChecked(ctx, env, v, p, func(p repository.Point) error { return history.CheckPoint(p, at) })
}

// openChecked opens a restore point, unless check refuses it and --allow-older is not set.
func (f backupIDFlag) openChecked(
	ctx context.Context, env *base.Env, v *repository.Repository, p repository.Point, check func(repository.Point) error,
) (m *backup.Manifest, err error) {
	const remedy = "%w: choose another time from starling backup list, or add --allow-older"
	problem := check(p)
	if problem != nil && !f.AllowOlder && (f.findBucket == nil || repository.IsLost(problem)) {
		return nil, fmt.Errorf(remedy, problem)
	}
	if m, err = v.OpenPoint(ctx, p); repository.IsLost(err) {
		err = fmt.Errorf("%w: choose an earlier time, or a backup from starling backup list", err)
	}
	if err != nil || f.findBucket == nil {
		return m, err
	}
	// The point may be old only because the replicas of another bucket were down.
	if name := f.findBucket(m); m.FindOldest(name).After(m.Time) {
		p.Oldest = m.ReadAt
		base.Printf(env.Stderr, "in bucket %s, it has every write before %s\n", name, p.Oldest.UTC().Format(time.RFC3339))
		problem = check(p)
	}
	if problem != nil && !f.AllowOlder {
		return nil, fmt.Errorf(remedy, problem)
	}
	return m, nil
}

func warnOfClocks(env *base.Env, history repository.History) {
	if err := history.CheckClocks(env.Now()); err != nil {
		base.Printf(env.Stderr, "warning: %v\n", err)
	}
}

// noteDamage records the losses among the failures of a read of m, so that the list shows them and nothing new builds on them.
func noteDamage(ctx context.Context, env *base.Env, v *repository.Repository, m *backup.Manifest, failures []repository.Failure) {
	if !slices.ContainsFunc(failures, func(f repository.Failure) bool { return repository.IsLost(f.Err) }) {
		return
	}
	if err := errors.Join(v.NoteDamage(ctx, m), v.MarkDamaged(ctx, failures)); err != nil {
		base.Printf(env.Stderr, "warning: cannot record the damage, so later backups inherit it until one is made with --full: %v\n", err)
	}
}

// noteLostPoint records that the selected restore point could not be opened, because it has lost a file.
func (f backupIDFlag) noteLostPoint(ctx context.Context, env *base.Env, v *repository.Repository, cause error) {
	at, err := f.parseTime()
	if err != nil { // an unreadable manifest needs no record
		return
	}
	history, err := v.LoadHistory(ctx)
	if p, found := history.FindPoint(at); found && err == nil {
		noteDamage(ctx, env, v, p.Base(), []repository.Failure{{Err: cause}})
	}
}

// reopenBackup returns the backup or restore point with the given ID. The caller must call v.ClosePoints.
func reopenBackup(ctx context.Context, v *repository.Repository, id string) (*backup.Manifest, error) {
	at, err := time.Parse(time.RFC3339, id)
	if err != nil {
		return v.Choose(ctx, id)
	}
	history, err := v.LoadHistory(ctx)
	if err != nil {
		return nil, err
	}
	if p, found := history.FindPoint(at); found && p.Ended.Equal(at) {
		return v.OpenPoint(ctx, p)
	}
	return nil, repository.ErrNoBackup
}

// formatRestorable rounds the end of a restore point up to a second, so that --at with the result does not select an earlier one.
func formatRestorable(ended time.Time) string {
	return ended.Add(time.Second - 1).UTC().Format(time.RFC3339)
}

// warnOfLostPoint reports a loss after the last period, which would otherwise look as if the follower had stopped.
func warnOfLostPoint(env *base.Env, history repository.History) {
	if p, found := history.FindPoint(repository.EndOfTime); found {
		if err := history.CheckPoint(p, repository.EndOfTime); repository.IsLost(err) {
			base.Printf(env.Stderr, "warning: %v: run starling backup create --full\n", err)
		}
	}
}

func printPeriods(p *base.Page, periods []repository.Period) {
	for i, period := range periods {
		if i == 0 {
			p.Linef("")
		} else {
			p.Linef("gap of %v", period.From.Sub(periods[i-1].To).Round(time.Second))
		}
		p.Linef("restorable from %s to %s", formatRestorable(period.From), formatRestorable(period.To))
	}
}

// retentionFlags say what backup prune keeps.
type retentionFlags struct {
	Keep   *int    `placeholder:"COUNT" help:"Number of backups to keep, or to keep before --window. The newest intact one stays."`
	Window *string `placeholder:"DURATION" help:"Keep every restore point and backup of this period, such as 7d or 36h."`
}

func (f retentionFlags) parseRetention() (r repository.Retention, err error) {
	if f.Keep == nil && f.Window == nil {
		return r, base.Usagef("missing flags: add --keep=COUNT, --window=DURATION or both")
	}
	if f.Keep != nil {
		if r.Keep = *f.Keep; r.Keep < 1 {
			return r, base.Usagef("--keep %d: use 1 or more", r.Keep)
		}
	}
	if f.Window == nil {
		return r, nil
	}
	// Other backup tools read 6m as six months.
	if count, hasUnit := strings.CutSuffix(*f.Window, "m"); hasUnit {
		if n, err := strconv.ParseFloat(count, 64); err == nil && n > 0 {
			return r, base.Usagef("--window %s is ambiguous: write %.0fd for months, or %[1]s0s for minutes", *f.Window, 31*n)
		}
	}
	// Other flags read a bare number as seconds. Here, --window 7 would delete a week of restore points.
	r.Window, _ = duration.Parse(*f.Window)
	if r.Window <= 0 {
		return r, base.Usagef("--window %s: write a positive number with a unit, such as 7d or 36h", *f.Window)
	}
	return r, nil
}
