package backupcmd

import (
	"context"
	"errors"
	"fmt"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
)

type backupVerifyCmd struct {
	base.OutputFlags
	repositoryFlags
	backupIDFlag
}

// Help returns the long description that --help prints for the command.
func (*backupVerifyCmd) Help() string {
	return `Reads all data of the latest restore point, and checks it against its hashes. Without --at,
it also checks the latest backup, if that is another one. The exit code is 1 if either is
incomplete or damaged. The command lists the damaged keys, and records the damage in the
repository, so that backup list shows it and later backups do not build on it.`
}

// verifyResult is the JSON output of backup verify.
type verifyResult struct {
	ID     string         `json:"id"`
	Keys   uint64         `json:"keys"`
	Failed []base.Failure `json:"failures,omitempty"`

	Complete bool        `json:"complete"`
	Gaps     backup.Gaps `json:"incomplete_partitions,omitempty"`
	// Backup is the result for the latest backup, if it was checked in addition to a restore point.
	Backup *verifyResult `json:"latest_backup,omitempty"`

	manifest *backup.Manifest
	problem  error // why the command fails
}

// Run verifies a backup, and fails if it is incomplete or damaged.
func (c *backupVerifyCmd) Run(ctx context.Context, env *base.Env) error {
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	defer v.ClosePoints()
	m, err := c.openBackup(ctx, env, v)
	if repository.IsLost(err) {
		c.noteLostPoint(ctx, env, v, err)
	}
	if err != nil {
		return err
	}
	out, err := verifyBackup(ctx, env, v, m)
	if err != nil {
		return err
	}
	if c.At == "" {
		// A follower's points do not build on the backup that a scheduled job has just made, and that job prunes next.
		latest, err := v.Choose(ctx, "")
		if err == nil && latest.ID != m.ID {
			if out.Backup, err = verifyBackup(ctx, env, v, latest); err == nil {
				err = out.Backup.problem
			}
		}
		out.problem = errors.Join(out.problem, err)
	}
	return errors.Join(c.Print(env.Stdout, out, out.printSummary), out.problem)
}

// verifyBackup reads all data of m, and records in the repository whether it is damaged.
func verifyBackup(ctx context.Context, env *base.Env, v *repository.Repository, m *backup.Manifest) (*verifyResult, error) {
	progress := base.NewProgress(env, "verified", "partitions", len(m.Parts))
	lost, err := v.Verify(ctx, m, progress.Add)
	progress.Close()
	if err != nil {
		return nil, err
	}
	var damage error
	if len(lost) > 0 {
		noteDamage(ctx, env, v, m, lost)
		damage = fmt.Errorf("backup %s is damaged: the intact keys can be restored, and starling backup create --full makes a new one", m.ID)
	} else if err := v.MarkIntact(ctx, m); err != nil {
		base.Printf(env.Stderr, "warning: starling backup list may still show %s as damaged: %v\n", m.ID, err)
	}
	return &verifyResult{
		ID: m.ID, Keys: m.Keys, Failed: convertFailures(lost), Complete: m.IsComplete() && damage == nil, Gaps: m.Gaps(),
		manifest: m, problem: errors.Join(damage, checkComplete(ctx, v, m, repository.Selection{})),
	}, nil
}

func (r *verifyResult) printSummary(p *base.Page) {
	if len(r.Failed) == 0 {
		p.Linef("%s  %s, no damage found", r.ID, english.Plural(int(r.Keys), "key", ""))
	}
	if !r.manifest.IsComplete() && len(r.Gaps) == 0 {
		p.Linef("the backup may be incomplete, because it could not read %s", unreachableNames(r.manifest))
	}
	base.PrintFailures(p, r.Failed)
	if r.Backup != nil {
		r.Backup.printSummary(p)
	}
}
