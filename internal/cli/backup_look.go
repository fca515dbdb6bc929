package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
)

type backupListCmd struct {
	OutputFlags
	repositoryFlags
}

// Run lists the backups.
func (c *backupListCmd) Run(ctx context.Context, env *Env) error {
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	all, err := v.List(ctx)
	if err != nil {
		return err
	}
	out := make([]backupSummary, len(all))
	for i, s := range all {
		if repository.Misused(s.Err) {
			return s.Err
		}
		if s.Err != nil {
			out[i] = backupSummary{ID: s.ID, Error: s.Err.Error()}
		} else {
			out[i] = summarizeBackup(s.Manifest)
		}
	}
	return c.Print(env.Stdout, out, func(p *Page) {
		p.AddRow("BACKUP", "KEYS", "NEW", "OF", "AWAY")
		for i, s := range all {
			if s.Err != nil {
				p.AddRow(s.ID, "cannot be read: "+out[i].Error)
				continue
			}
			p.AddRow(s.ID, humanize.Comma(int64(s.Keys)), humanize.IBytes(s.New), humanize.IBytes(s.Bytes), len(s.Away))
		}
	})
}

type backupVerifyCmd struct {
	OutputFlags
	repositoryFlags
	backupIDFlag
}

// Help is the detail below the flags.
func (*backupVerifyCmd) Help() string {
	return `Everything that the backup refers to is read and compared with its hashes. The keys
that are lost are named, and the exit code is 1.`
}

// Run checks a backup.
func (c *backupVerifyCmd) Run(ctx context.Context, env *Env) error {
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	m, err := v.Choose(ctx, c.At)
	if err != nil {
		return err
	}
	progress := NewProgress(env, "verified", "partitions", len(m.Parts))
	lost, err := v.Verify(ctx, m, progress.Add)
	progress.Close()
	if err != nil {
		return err
	}
	out := struct {
		ID     string    `json:"id"`
		Keys   uint64    `json:"keys"`
		Failed []Failure `json:"failures,omitempty"`
	}{m.ID, m.Keys, convertFailures(lost)}
	err = c.Print(env.Stdout, out, func(p *Page) {
		if len(lost) == 0 {
			p.Linef("%s  %s, all in order", m.ID, english.Plural(int(m.Keys), "key", ""))
		}
		PrintFailures(p, out.Failed)
	})
	if err == nil && len(lost) > 0 {
		err = errors.New("the backup is damaged: restore brings back the rest, and starling backup create --full writes everything anew")
	}
	return err
}

type backupPruneCmd struct {
	OutputFlags
	repositoryFlags

	Keep int `required:"true" placeholder:"COUNT" help:"How many backups stay, the latest ones."`
}

// Run removes old backups.
func (c *backupPruneCmd) Run(ctx context.Context, env *Env) error {
	if c.Keep < 1 {
		return Usagef("--keep %d: use 1 or more", c.Keep)
	}
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	gone, err := v.Prune(ctx, c.Keep, env.Now())
	if err != nil {
		return err
	}
	return c.Print(env.Stdout, gone, func(p *Page) {
		backups, files := english.Plural(len(gone.Backups), "backup", ""), english.Plural(gone.Files, "file", "")
		p.Linef("removed %s and %s, %s", backups, files, humanize.IBytes(gone.Bytes))
	})
}

type backupGetCmd struct {
	OutputFlags
	repositoryFlags
	backupIDFlag

	Key KeyArg `arg:"" placeholder:"BUCKET/KEY" help:"The key, as BUCKET/KEY."`
}

// Help is the detail below the flags.
func (*backupGetCmd) Help() string {
	return `It prints the value; or, with -o json and where there are several or a counter, set,
hash or sorted set, everything that the backup has of the key, as it is stored.`
}

// Run prints what a backup has of a key.
func (c *backupGetCmd) Run(ctx context.Context, env *Env) error {
	v, err := c.openRepository(env)
	if err != nil {
		return err
	}
	m, err := v.Choose(ctx, c.At)
	if err != nil {
		return err
	}
	records, err := v.Find(ctx, m, kv.Key(c.Key))
	if err != nil {
		return err
	}
	if len(records) == 0 {
		return WithExitCode(ExitNotFound, fmt.Errorf("the backup %s has no %v", m.ID, kv.Key(c.Key)))
	}
	if value, ok := onlyValue(records, env.Now()); ok && !c.IsJSON() {
		_, err := env.Stdout.Write(value)
		return err
	}
	for _, r := range records {
		if _, err := env.Stdout.Write(r.Raw); err != nil {
			return err
		}
	}
	return nil
}

// onlyValue returns the value of a key that has one, and nothing else.
func onlyValue(records []backup.Record, now time.Time) ([]byte, bool) {
	if len(records) != 1 {
		return nil, false
	}
	values, _ := records[0].Record.Visible(now)
	if len(values) != 1 {
		return nil, false
	}
	if !values[0].Value.External {
		return values[0].Value.Inline, true
	}
	for _, b := range records[0].Blobs {
		if b.Dot == values[0].Dot {
			return b.Data, true
		}
	}
	return nil, false
}
