package backupcmd

import (
	"errors"
	"fmt"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/rewind"
)

// RewindResult is the JSON output of backup restore --rewind.
type RewindResult struct {
	rewind.Result

	ID          string         `json:"id"`
	DryRun      bool           `json:"dry_run,omitempty"`
	NotAtomic   string         `json:"not_atomic,omitempty"` // why the rewind needs --writers-stopped
	UndoPoint   string         `json:"undo_point,omitempty"`
	Undo        string         `json:"undo,omitempty"` // the command that undoes the rewind
	Created     []string       `json:"created_buckets,omitempty"`
	ChangedKeys []string       `json:"changed,omitempty"`
	FailedKeys  []base.Failure `json:"failures,omitempty"`

	DiscardedKeys []string `json:"discarded,omitempty"`
	Unreachable   []string `json:"unreachable,omitempty"` // the nodes that the undo point could not read
	// LinkWarnings says what the rewind does to the clusters that are linked with the bucket.
	LinkWarnings []string `json:"link_warnings,omitempty"`
}

const discardedFormat = "discarded a write made during the rewind: %s"

// addAttempt adds the changes of an attempt to those of the earlier ones. Only the last attempt's failures remain.
func (r *RewindResult) addAttempt(next rewind.Result) {
	next.Add(r.Counts)
	next.Discarded = append(next.Discarded, r.Discarded...)
	r.Result = next
}

func (r *RewindResult) printSummary(p *base.Page) {
	format, created := "overwrote %s, recreated %s, deleted %s; expired since the backup: %s", "created"
	if r.DryRun {
		format, created = "dry run: would overwrite %s, recreate %s, delete %s; expired since the backup: %s", "would create"
	}
	count := func(n int) string { return humanize.Comma(int64(n)) }
	p.Linef(format, count(r.Overwritten), count(r.Recreated), count(r.Deleted), count(r.Expired))
	for _, name := range r.Created {
		p.Linef("%s bucket %s", created, name)
	}
	if r.DryRun && r.NotAtomic != "" {
		p.Linef("the rewind needs --writers-stopped, because %s", r.NotAtomic)
	}
	if len(r.Unreachable) > 0 {
		p.Linef("unreachable: %s", strings.Join(r.Unreachable, ", "))
	}
	for _, key := range r.DiscardedKeys { // all of them, because no later command can list them
		p.Linef(discardedFormat, key)
	}
	listSkippedKeys(p, "changed during the rewind", r.Changed)
	base.PrintFailures(p, r.FailedKeys)
}

// explainShortfall returns an error that names the remedies if some selected keys may still differ from the backup.
func (r *RewindResult) explainShortfall(isForced, isLinearizable bool) error {
	var all []error
	if r.Skipped > 0 {
		alternative := "add --force to discard their writes"
		if isForced {
			alternative = "select fewer keys, because --force covers only 16 MiB of undamaged keys without siblings in a group"
		}
		all = append(all, fmt.Errorf("skipped %s in groups that clients are changing: stop those clients and run the same command again, "+
			"or %s", english.Plural(r.Skipped, "key", ""), alternative))
	}
	if len(r.Unreachable) > 0 && !isLinearizable {
		all = append(all, fmt.Errorf("cannot rewind data that is only on %s, such as writes with n=1 or w=1: "+
			"run the same command again once all members are up", strings.Join(r.Unreachable, ", ")))
	}
	if r.Failed > 0 {
		all = append(all, fmt.Errorf("could not rewind %s: correct the listed failures, and run the command again",
			english.Plural(r.Failed, "key", "")))
	}
	if n := len(r.Incomplete); n > 0 {
		all = append(all, fmt.Errorf("left %s unchanged, where the backup or the undo point is incomplete or damaged (-o json lists them): "+
			"choose a complete backup with --at, and check starling status", english.Plural(n, "partition", "")))
	}
	return errors.Join(all...)
}
