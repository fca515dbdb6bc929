package backupcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

const accessPath = "/backup/access"

// fetchAccess returns the cluster's table of access tokens, and a member that has sent its copy. It merges all copies,
// because one may lack a recent revocation.
func (s *Cluster) fetchAccess(ctx context.Context) (table access.Table, from base.AdminEndpoint, err error) {
	members := s.reachableMembers()
	copies, err := fetchFromMembers[schema.AccessBackup](ctx, members, accessPath)
	if len(copies) == 0 {
		if refusal, ok := errors.AsType[*kv.Error](err); ok && refusal.Code == schema.CodeNoRoute {
			return table, from, errors.New("--with-tokens needs release 0.6: upgrade the nodes, or leave it out")
		}
		return table, from, fmt.Errorf("read the access tokens: %w", cmp.Or(err, errors.New("no member responds: see starling status")))
	}
	for _, o := range members {
		if saved := copies[o.Name]; saved != nil {
			decoded, err := access.Decode(saved.Table)
			if err != nil {
				return table, from, err
			}
			table, from = table.Merge(decoded), o
		}
	}
	return table, from, nil
}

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
	current, member, err := s.fetchAccess(ctx)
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
	if err != nil || s.dryRun {
		return names, err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, backupRequestTimeout, base.TimeoutError(backupRequestTimeout))
	defer cancel()
	return names, base.SendWithinRate(ctx, func() error { return putJSON(ctx, member.URL+accessPath, body, &struct{}{}) })
}
