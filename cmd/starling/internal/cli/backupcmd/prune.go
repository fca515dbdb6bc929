package backupcmd

import (
	"cmp"
	"context"
	"errors"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/repository"
)

type backupPruneCmd struct {
	base.OutputFlags
	repositoryFlags
	retentionFlags

	DryRun bool `help:"List the backups that would be removed, and remove nothing."`
}

// Run removes old backups.
func (c *backupPruneCmd) Run(ctx context.Context, env *base.Env) error {
	retention, err := c.parseRetention()
	if err != nil {
		return err
	}
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	prune := v.Prune
	if c.DryRun {
		prune = v.PreviewPrune
	}
	gone, err := prune(ctx, retention, env.Now())
	if err != nil && !errors.Is(err, repository.ErrPartlyPruned) {
		return err
	}
	return cmp.Or(c.Print(env.Stdout, gone, func(p *base.Page) { printPruneResult(p, gone) }), err)
}

func printPruneResult(p *base.Page, r repository.PruneResult) {
	verb := "removed"
	if r.DryRun {
		verb = "dry run: would remove"
	}
	p.Linef("%s %s and %s, %s", verb, english.Plural(len(r.Backups), "backup", ""), english.Plural(r.Files, "file", ""),
		humanize.IBytes(r.Bytes))
	if r.DryRun {
		for _, id := range r.Backups {
			p.Linef("would remove %s", id)
		}
	}
	for _, id := range r.Spared {
		p.Linef("kept %s, because all later backups are damaged or may lack data", id)
	}
	if r.Versioned {
		p.Linef("the S3 bucket has versioning, so it stores these files until a lifecycle rule expires noncurrent versions")
	}
}
