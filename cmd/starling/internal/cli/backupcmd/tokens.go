package backupcmd

import (
	"cmp"
	"context"
	"encoding/json"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/node/api/schema"
)

// loadTokens returns the access table of a backup, with the revocations of all other saved tables.
func loadTokens(ctx context.Context, v *repository.Repository, m *backup.Manifest) (access.Table, error) {
	if len(m.Access) == 0 {
		return access.Table{}, base.Usagef("backup %s has no access tokens: choose one that was made with --with-tokens, or leave it out", m.ID)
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
	return names, base.SendWithinRate(ctx, func() error { return s.PutJSON(ctx, member.URL+cluster.AccessPath, body, &struct{}{}) })
}
