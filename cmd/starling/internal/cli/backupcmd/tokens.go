package backupcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"io"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/node/api/schema"
)

// loadTokens returns the access table of a backup, with the revocations of all other saved tables. If the backup has no
// table, as when only a nightly job saves the tokens, it uses the newest earlier one.
func loadTokens(ctx context.Context, v *repository.Repository, m *backup.Manifest, notes io.Writer) (access.Table, error) {
	if len(m.Access) == 0 {
		all, err := v.List(ctx)
		if err != nil {
			return access.Table{}, err
		}
		i := repository.FindLast(all, func(b *backup.Manifest) bool { return len(b.Access) > 0 && !b.Time.After(cmp.Or(m.Ended, m.Time)) })
		if i < 0 {
			return access.Table{}, base.Usagef("backup %s has no access tokens: choose one that was made with --with-tokens, or leave it out", m.ID)
		}
		base.Printf(notes, "warning: %s has no access tokens, so those of backup %s are used: repeat any later revocations\n", m.ID, all[i].ID)
		m = all[i].Manifest
	}
	table, err := access.Decode(m.Access)
	if err != nil {
		return table, err
	}
	var undecodable error
	err = v.VisitAccessTables(ctx, m.Space(), func(saved []byte) {
		other, err := access.Decode(saved)
		table, undecodable = table.Merge(other.Revocations()), cmp.Or(undecodable, err)
	})
	return table, cmp.Or(err, undecodable)
}

// warnOfDroppedTokens warns a follower without --with-tokens if the scheduled backups have them.
func warnOfDroppedTokens(ctx context.Context, v *repository.Repository, warnings io.Writer) {
	all, _ := v.List(ctx) // the follower itself reports a repository that fails
	if i := repository.FindLast(all, func(m *backup.Manifest) bool { return m.Chain == nil }); i >= 0 && len(all[i].Access) > 0 {
		base.Printf(warnings, "warning: backup %s has the access tokens, but the restore points will not: add --with-tokens\n", all[i].ID)
	}
}

// restoreTokens adds the backup's access tokens to the cluster, and returns the names of those that become valid.
func (s *Cluster) restoreTokens(ctx context.Context, env *base.Env, saved access.Table) (names []string, err error) {
	current, member, err := s.FetchAccess(ctx)
	if err != nil {
		return nil, err
	}
	merged, err := current.Restore(saved, env.Now())
	if err != nil {
		return nil, err
	}
	wasValid := make(map[string]bool)
	for _, token := range current.Tokens(env.Now()) {
		wasValid[token.Name] = true
	}
	for _, token := range merged.Tokens(env.Now()) {
		if !wasValid[token.Name] {
			names = append(names, token.Name)
		}
	}
	if saved.AuthRequired() && !current.AuthRequired() {
		base.Printf(env.Stderr, "warning: authentication was on in the backup, but is off in this cluster: run starling access close\n")
	}
	body, err := json.Marshal(schema.AccessBackup{Table: merged.Append(nil)})
	if err != nil || s.DryRun {
		return names, err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, cluster.RequestTimeout, base.TimeoutError(cluster.RequestTimeout))
	defer cancel()
	return names, cluster.SendWithinRate(ctx, func() error { return s.PutJSON(ctx, member.URL+cluster.AccessPath, body, &struct{}{}) })
}
