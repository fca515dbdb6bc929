package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

// AccessPath is the admin route of the table of access tokens.
const AccessPath = "/backup/access"

// FetchAccess returns the cluster's table of access tokens, and a member that has sent its copy. It merges all copies,
// because one may lack a recent revocation.
func (s *Client) FetchAccess(ctx context.Context) (table access.Table, from Member, err error) {
	members := s.ReachableMembers()
	copies, err := FetchFromMembers[schema.AccessBackup](ctx, s, members, AccessPath)
	if len(copies) == 0 {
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
