package core

import (
	"context"
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
)

// tokens are who has access. It implements [api.Access].
type tokens struct{ spreading[access.Table] }

func newTokens(c *Core) tokens {
	return tokens{spreading[access.Table]{Core: c, what: "access tokens", held: c.access, send: c.client.TellAccess}}
}

// AccessTable returns the node's current table of access tokens.
func (c *Core) AccessTable() access.Table { return c.access.Current() }

// AccessAdmin returns the operations that manage access tokens. It must be called after Connect.
func (c *Core) AccessAdmin() admin.Access { return newTokens(c) }

const (
	// insistTime bounds how long a change of access waits for all nodes that seem alive.
	insistTime  = 8 * time.Second
	insistPause = 100 * time.Millisecond
)

// Create implements [api.Access].
func (t tokens) Create(ctx context.Context, g access.Grant) (text string, token access.Token, h schema.Hearing, err error) {
	var random [access.RandomBytes]byte
	for i := 0; i < len(random); i += 4 {
		binary.LittleEndian.PutUint32(random[i:], uint32(t.world.Random()))
	}
	text = access.NewText(random)
	hash, name := access.HashOf([]byte(text)), access.NameOf(text)
	h, err = t.change(ctx, func(now access.Table) (access.Table, error) { return now.Create(hash, name, g, t.world.Now()) })
	if err != nil {
		return "", token, h, err
	}
	token, _ = t.held.Current().Get(hash)
	return text, token, h, nil
}

// Revoke implements [api.Access].
func (t tokens) Revoke(ctx context.Context, name string) (schema.Hearing, error) {
	return t.change(ctx, func(now access.Table) (access.Table, error) { return now.Revoke(name, t.world.Now()) })
}

// Set implements [api.Access].
func (t tokens) Set(ctx context.Context, closed bool) (schema.Hearing, error) {
	return t.change(ctx, func(now access.Table) (access.Table, error) { return now.Set(closed, t.id, t.world.Now()), nil })
}

// change makes a change that goes on behind all that others know, and returns once all know
// of it that are alive.
func (t tokens) change(ctx context.Context, fn func(access.Table) (access.Table, error)) (out schema.Hearing, err error) {
	_, err = t.current(ctx)
	if err == nil {
		err = t.held.Change(fn)
	}
	if err != nil {
		return out, err
	}
	ctx, cancel := context.WithTimeout(ctx, insistTime)
	defer cancel()
	h := t.tell(ctx)
	for ; h.late && ctx.Err() == nil; h = t.tell(ctx) {
		_ = deadline.Sleep(ctx, insistPause)
	}
	out = schema.Hearing{Known: append([]string{t.NodeName(t.id)}, h.heard...), Unheard: h.unheard}
	slices.Sort(out.Known)
	return out, nil
}
