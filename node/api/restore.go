package api

import (
	"context"
	"fmt"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// decideTimeout bounds what restores one record, values and all.
const decideTimeout = 30 * time.Second

// decideParams are those of /quarantine/restore/ and /quarantine/discard/.
type decideParams struct {
	itemParams

	hash string
}

var knownDecideParams = []Param[decideParams]{
	{Name: "hash", Set: func(p *decideParams, v string) error {
		if len(v) != 16 {
			return fmt.Errorf("%q: use the hash that /quarantine shows", v)
		}
		p.hash = v
		return nil
	}},
	{Name: paramItemKind, Set: func(p *decideParams, v string) error { p.kind = v; return nil }},
	{Name: paramItem, Set: func(p *decideParams, v string) error { p.item = v; return nil }},
}

// decider is a method of [Repairs] that restores or discards a record.
type decider func(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error)

// restore writes again what a record in quarantine holds.
func (s *AdminService) restore(x *Exchange) error { return s.decide(x, s.Repairs.Restore) }

// discard removes a record from quarantine.
func (s *AdminService) discard(x *Exchange) error { return s.decide(x, s.Repairs.Discard) }

// decide does with a record in quarantine what a person decided. It is named by
// key, item and hash, so that nobody decides on what was not shown.
func (s *AdminService) decide(x *Exchange, do decider) error {
	key, err := Key(x.Path)
	if err != nil {
		return err
	}
	p, err := Query(x.Query, knownDecideParams)
	if err == nil && p.hash == "" {
		err = BadRequest("parameter hash: say which record is meant, by the hash that /quarantine shows")
	}
	if err == nil {
		key, err = p.of(key)
	}
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(decideTimeout)
	defer cancel()
	done, err := do(ctx, key, p.hash)
	if err != nil {
		return err
	}
	out := schema.QuarantineResult{
		Node: s.Inspector.Cluster().Node, Bucket: key.Bucket, Key: kv.EscapeName(key.Name), Hash: p.hash, Removed: done.Removed,
		Siblings: make([]schema.SiblingResult, len(done.Became)),
	}
	out.ItemKind, out.Item = nameItem(key)
	for i, v := range done.Record.Live {
		out.Siblings[i] = schema.SiblingResult{QuarantinedSibling: newQuarantinedSiblingJSON(v), Became: string(done.Became[i])}
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}
