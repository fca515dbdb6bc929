package node

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/resp/lua"
)

// scripts has every live node know the scripts of Redis clients: a client loads one at one
// node, and runs it at another. It implements [resp.Scripts].
type scripts struct{ *Core }

// Keep keeps a script at this node.
func (s scripts) Keep(source string) (*lua.Script, error) { return s.opts.Scripts.Load(source) }

// Load keeps a script at all live nodes. One that is not reached asks for it later.
func (s scripts) Load(ctx context.Context, source string) (*lua.Script, error) {
	kept, err := s.Keep(source)
	if err == nil {
		s.ask(ctx, peer.ScriptLoad, source)
	}
	return kept, err
}

// Find returns a script that a live node knows, nil if there is none.
func (s scripts) Find(ctx context.Context, sha string) *lua.Script {
	if known := s.opts.Scripts.Find(sha); known != nil {
		return known
	}
	for _, a := range s.ask(ctx, peer.ScriptFind, sha) {
		if a.Value == "" {
			continue
		}
		if known, err := s.Keep(a.Value); err == nil {
			return known
		}
	}
	return nil
}

// known is how many scripts other nodes are asked for at once.
const known = 1000

// Known says which scripts any live node knows.
func (s scripts) Known(ctx context.Context, shas []string) []bool {
	all := make([]bool, len(shas))
	var open []int // places of those that this node does not know
	for i, sha := range shas {
		all[i] = s.opts.Scripts.Find(sha) != nil
		if !all[i] && len(sha) == lua.SHALength {
			open = append(open, i)
		}
	}
	for some := range slices.Chunk(open, known) {
		var names strings.Builder
		for _, i := range some {
			names.WriteString(shas[i])
		}
		for _, a := range s.ask(ctx, peer.ScriptKnown, names.String()) {
			for at := range min(len(some), len(a.Value)) {
				all[some[at]] = all[some[at]] || a.Value[at] == '1'
			}
		}
	}
	return all
}

// Flush has all live nodes forget their scripts.
func (s scripts) Flush(ctx context.Context) error {
	s.opts.Scripts.Flush()
	for _, a := range s.ask(ctx, peer.ScriptFlush, "") {
		if a.Err != nil && !errors.Is(a.Err, errAway) && !errors.Is(a.Err, peer.ErrOutdated) { // those have none
			return a.Err
		}
	}
	return nil
}

// ask asks all other live nodes. One that has found a script spares the others the answer.
func (s scripts) ask(ctx context.Context, verb peer.ScriptVerb, text string) []Reply[string] {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return CallOthers(ctx, s.Core, othersTimeout, func(ctx context.Context, id kv.NodeID) (string, error) {
		said, err := s.client.Script(ctx, id, peer.ScriptRequest{Verb: verb, Text: text})
		if verb == peer.ScriptFind && said != "" {
			cancel()
		}
		return said, err
	})
}
