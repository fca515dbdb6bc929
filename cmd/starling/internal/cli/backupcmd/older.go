package backupcmd

import (
	"context"
	"errors"
	"io"
	"net/url"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// describeRestore returns the entry with which the nodes remember a restore. A restore into another bucket needs none.
func describeRestore(o repository.RestoreOptions) *schema.RestoredBackup {
	if o.TargetBucket != "" {
		return nil
	}
	return &schema.RestoredBackup{
		Cluster: o.Cluster, ID: o.ID, Time: o.Time.UTC(),
		Bucket: o.Only.Bucket, Prefix: kv.EscapeName(o.Only.Prefix), Key: kv.EscapeName(o.Only.Name),
	}
}

func parseRestoredSelection(r schema.RestoredBackup) repository.Selection {
	prefix, _ := url.PathUnescape(r.Prefix) // a malformed name selects the whole bucket, which is the cautious choice
	name, _ := url.PathUnescape(r.Key)
	return repository.Selection{Bucket: r.Bucket, Prefix: prefix, Name: name}
}

// findNewerRestores returns the restores of newer backups that the cluster has received for the same keys. It also warns
// if the combination of backups can leave deleted data in the cluster.
func (s *Cluster) findNewerRestores(
	ctx context.Context, v *repository.Repository, o repository.RestoreOptions, restored []schema.RestoredBackup, warnings io.Writer,
) (newer []repository.NewerRestore, err error) {
	var olderID, newerID string
	isRepeat := false // an older backup that came after this one has only filled its gaps
	for _, r := range restored {
		only := parseRestoredSelection(r)
		switch {
		case o.TargetBucket != "" || r.Cluster != o.Cluster || !only.Overlaps(o.Only):
		case r.Time.After(o.Time):
			m, err := findRestored(ctx, v, r)
			if err != nil {
				return nil, err
			}
			newer, newerID = append(newer, repository.NewerRestore{Manifest: m, Only: only}), r.ID
		case r.Time.Equal(o.Time):
			isRepeat = true
		case !isRepeat && o.Cluster != s.ID():
			olderID = r.ID
		}
	}
	if olderID != "" {
		base.Printf(warnings, "warning: the older backup %s was restored here before, so data that was deleted between the two "+
			"backups may remain: to avoid that, start with an empty cluster, and restore the newer backup first\n", olderID)
	}
	return newer, explainOlderRestore(warnings, o, newerID)
}

// explainOlderRestore says what it means for a restore that the given newer backup, if any, was restored before.
func explainOlderRestore(to io.Writer, o repository.RestoreOptions, newerID string) error {
	switch {
	case newerID == "" && o.OnlyLost:
		return base.Usagef("--only-lost fills the gaps of a newer backup: restore that one first")
	case newerID == "":
	case o.Deleted && !o.OnlyLost:
		base.Printf(to, "warning: --deleted without --only-lost also restores the data that was deleted before the newer backup %s\n", newerID)
	default:
		base.Printf(to, "note: the newer backup %s was restored here before, so this restore only fills its gaps\n", newerID)
	}
	return nil
}

// findRestored returns the manifest of a restored backup, or nil if the repository has lost or pruned it.
func findRestored(ctx context.Context, v *repository.Repository, r schema.RestoredBackup) (*backup.Manifest, error) {
	m, err := reopenBackup(ctx, v, r.ID)
	if errors.Is(err, repository.ErrNoBackup) || repository.IsLost(err) || (err == nil && !m.Time.Equal(r.Time)) {
		return nil, nil //nolint:nilnil // see the function's comment
	}
	return m, err
}
