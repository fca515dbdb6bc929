package backupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
	"golang.org/x/term"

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
	input, isFile := env.Stdin.(*os.File)
	if err := c.confirmMinutes(env, env.IsTerminal && isFile && term.IsTerminal(int(input.Fd()))); err != nil {
		return err
	}
	gone, err := prune(ctx, retention, env.Now())
	if err != nil && !errors.Is(err, repository.ErrPartlyPruned) {
		return err
	}
	return cmp.Or(c.Print(env.Stdout, gone, func(p *base.Page) { printPruneResult(p, gone) }), err)
}

// confirmMinutes warns about a window such as 6m, which other backup tools read as months. If mayAsk is set, it also asks.
func (c *backupPruneCmd) confirmMinutes(env *base.Env, mayAsk bool) error {
	if c.Window == nil || !strings.HasSuffix(*c.Window, "m") {
		return nil
	}
	count, _ := strconv.Atoi(strings.TrimSuffix(*c.Window, "m"))
	if count == 0 { // such as 1h30m
		return nil
	}
	base.Printf(env.Stderr, "warning: --window %s means %s: write %dd for %s, or %dm0s to avoid this warning\n",
		*c.Window, english.Plural(count, "minute", ""), 31*count, english.Plural(count, "month", ""), count)
	return base.RequireConfirmation(env, c.DryRun || !mayAsk, fmt.Sprintf("Prune with a window of %s?", english.Plural(count, "minute", "")))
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
		p.Linef("kept %s, because all later backups may lack data", id)
	}
	if r.Versioned {
		p.Linef("the S3 bucket has versioning, so it stores these files until a lifecycle rule expires noncurrent versions")
	}
}
