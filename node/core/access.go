package core

import (
	"context"
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
)

// accessAdmin creates and revokes access tokens, and turns authentication on or off. It implements
// [admin.Access].
type accessAdmin struct {
	*Core
	syncer.Syncer[access.Table]
}

func newAccessAdmin(c *Core) accessAdmin {
	return accessAdmin{c, syncer.Syncer[access.Table]{
		Cluster: protocolAdapter{c}, Name: "access tokens", Local: c.accessTable, Send: c.client.SyncAccess, Log: c.world.Log,
	}}
}

// AccessTable returns the node's current table of access tokens.
func (c *Core) AccessTable() access.Table { return c.accessTable.Current() }

// MergeAccessTable merges t into the node's table of access tokens, and returns once the result is durable.
func (c *Core) MergeAccessTable(t access.Table) error { return c.accessTable.Learn(t) }

// AccessAdmin returns the operations that manage access tokens. It must be called after Connect.
func (c *Core) AccessAdmin() admin.Access { return newAccessAdmin(c) }

const (
	// accessSyncTimeout limits how long this node keeps resending a change of the access table to live nodes
	// that have not acknowledged it.
	accessSyncTimeout    = 8 * time.Second
	accessSyncRetryDelay = 100 * time.Millisecond
)

// Create generates a new access token, and returns its secret text and its table entry.
func (t accessAdmin) Create(ctx context.Context, g access.Grant) (text string, token access.Token, h schema.Propagation, err error) {
	var random [access.RandomBytes]byte
	for i := 0; i < len(random); i += 4 {
		binary.LittleEndian.PutUint32(random[i:], uint32(t.world.Random()))
	}
	text = access.NewText(random)
	hash, name := access.HashOf([]byte(text)), access.NameOf(text)
	h, err = t.updateTable(ctx, func(now access.Table) (access.Table, error) { return now.Create(hash, name, g, t.world.Now()) })
	if err != nil {
		return "", token, h, err
	}
	token, _ = t.Local.Current().Get(hash)
	return text, token, h, nil
}

// Revoke invalidates the named access token on all nodes.
func (t accessAdmin) Revoke(ctx context.Context, name string) (schema.Propagation, error) {
	return t.updateTable(ctx, func(now access.Table) (access.Table, error) { return now.Revoke(name, t.world.Now()) })
}

// Restore adds the tokens of a table from a backup on all nodes.
func (t accessAdmin) Restore(ctx context.Context, saved access.Table) (schema.Propagation, error) {
	return t.updateTable(ctx, func(now access.Table) (access.Table, error) { return now.Restore(saved, t.world.Now()) })
}

// Set turns authentication on (closed is true) or off for the whole cluster.
func (t accessAdmin) Set(ctx context.Context, closed bool) (schema.Propagation, error) {
	return t.updateTable(ctx, func(now access.Table) (access.Table, error) { return now.Set(closed, t.id, t.world.Now()), nil })
}

// updateTable applies fn to the table of access tokens. It first merges the other nodes' tables, so that this
// update supersedes their earlier ones. It returns once all live nodes have the update, or after
// accessSyncTimeout.
func (t accessAdmin) updateTable(ctx context.Context, fn func(access.Table) (access.Table, error)) (out schema.Propagation, err error) {
	err = t.checkJoined()
	if err == nil {
		t.SyncAll(ctx)
		err = t.Local.Change(fn)
	}
	if err != nil {
		return out, err
	}
	ctx, cancel := context.WithTimeout(ctx, accessSyncTimeout)
	defer cancel()
	h := t.SyncAll(ctx)
	for ; h.LiveNodeFailed && ctx.Err() == nil; h = t.SyncAll(ctx) {
		_ = deadline.Sleep(ctx, accessSyncRetryDelay)
	}
	out = schema.Propagation{Known: append([]string{t.NodeName(t.id)}, h.Synced...), Unheard: h.Failed}
	slices.Sort(out.Known)
	return out, nil
}
