package datacmd

import (
	"context"
	"encoding/json"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
)

// PatchCmd implements starling patch.
type PatchCmd struct {
	mutationCmd
	sessionFlags
	traceFlags

	Patch   base.RawText `arg:"" optional:"" help:"The patch, or - to read it from standard input."`
	File    base.RawText `placeholder:"FILE" help:"Read the patch from this file."`
	Create  bool         `help:"Create the key if it has no value."`
	IfMatch *string      `placeholder:"ETAG" help:"Patch only if the key has this ETag."`
}

// Help returns the long description that --help prints for the command.
func (*PatchCmd) Help() string {
	return `Applies a JSON merge patch (RFC 7396) atomically, in a bucket with --home. Each field replaces that
of the document, objects are merged, and null removes a field. The key keeps its TTL and metadata.

Examples:
  starling bucket set profiles --home
  starling patch profiles/ann '{"name":"Ann","plan":"free"}' --create
  starling patch profiles/ann '{"plan":null}' -o json`
}

// PatchResult is the JSON output of patch.
type PatchResult struct {
	WriteResult

	Document json.RawMessage `json:"document,omitempty"` // may be absent after a retry
}

// Run patches the document.
func (c *PatchCmd) Run(ctx context.Context, env *base.Env) error {
	if c.IfMatch != nil && *c.IfMatch == "" {
		return base.Usagef("--if-match is empty: give the etag of starling get -o json, or omit it")
	}
	patch, err := readInput(env, "patch", c.Patch, c.File)
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		write.Create, write.IfMatch = c.Create, valueOrZero(c.IfMatch)
		traced, collector := c.startTracing(ctx, cl)
		done, err := runInSession(cl, c.Session, func(s valueClient) (client.Patched, error) { return s.Patch(traced, key, patch, write) })
		traces := collector.reportTraces(ctx, env, c.OutputFlags, err)
		if err != nil {
			return err
		}
		out := PatchResult{WriteResult: newWriteResult(key, len(done.Data), done.Written, traces)}
		if json.Valid(done.Data) { // a retry returns the current value, which another write may have replaced
			out.Document = done.Data
		}
		return c.Print(env.Stdout, out, func(p *base.Page) { p.Linef("patched %s", key) })
	})
}
