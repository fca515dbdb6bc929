package datacmd

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"slices"
	"unicode/utf8"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
)

// BatchCmd implements starling batch.
type BatchCmd struct {
	base.ClusterFlags
	base.OutputFlags
	writeFlags   `group:"request"`
	sessionFlags `group:"request"`

	File      string `arg:"" optional:"" default:"-" help:"The JSON file, or - for standard input."`
	Atomic    bool   `help:"Apply all requests or none. The keys must form one group in a bucket with --home."`
	Exact     bool   `help:"Read linearizably. The bucket must have the property --home."`
	Monotonic bool   `help:"Repair replicas first, so that no later read with this quorum returns an older value."`
}

// Help returns the long description that --help prints for the command.
func (*BatchCmd) Help() string {
	return `The input is a body for POST /v1/batch. Prints each request's status, key and values, and fails if
any request does.

Examples:
  echo '{"requests": [{"get": "carts/ann"}, {"get": "carts/bob"}]}' | starling batch
  starling bucket set jobs~one --policy lww --home
  echo '{"requests": [{"delete": "jobs~one/a"}, {"put": "jobs~one/b", "value": "x"}]}' > move.json
  starling batch move.json --atomic`
}

// batchResultJSON is one element of the JSON output of batch.
type batchResultJSON struct {
	GetResult

	Status       int       `json:"status"`
	SiblingCount int       `json:"sibling_count,omitempty"`
	Error        *kv.Error `json:"error,omitempty"`
}

// Run sends the batch.
func (c *BatchCmd) Run(ctx context.Context, env *base.Env) error {
	w, err := c.writeOptions()
	if err != nil {
		return err
	}
	if w.Context != "" {
		return base.Usagef(`--context applies to one key: give each request its own "context"`)
	}
	requests, isAtomic, err := c.readRequests(env)
	if err != nil {
		return err
	}
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	options := client.Batch{
		Atomic: c.Atomic || isAtomic, N: w.N, R: w.R, W: w.W, Sloppy: w.Sloppy, Monotonic: c.Monotonic, Exact: c.Exact,
		Timeout: w.Timeout, Durability: w.Durability, WriteID: w.WriteID,
	}
	results, err := runInSession(cl, c.Session, func(s valueClient) ([]client.BatchResult, error) { return s.Batch(ctx, requests, options) })
	if err != nil {
		return err
	}
	return c.printResults(env, requests, results)
}

// printResults returns the errors of the requests that have failed.
func (c *BatchCmd) printResults(env *base.Env, requests []client.BatchRequest, results []client.BatchResult) error {
	out, failures := make([]batchResultJSON, len(results)), make([]error, len(results))
	for i, r := range results {
		reported, _ := errors.AsType[*kv.Error](r.Err)
		out[i], failures[i] = batchResultJSON{newGetResult(requests[i].Key, r.Object), r.Status, r.SiblingCount, reported}, r.Err
	}
	err := c.Print(env.Stdout, map[string]any{"answers": out}, func(p *base.Page) {
		for i, r := range results {
			p.Linef("%d\t%s%s", r.Status, requests[i].Key, formatValueColumns(r.Siblings))
		}
	})
	if err = errors.Join(err, errors.Join(failures...)); err == nil {
		return nil
	}
	// The exit code of one request, such as "not found", would mislead about the others.
	if slices.ContainsFunc(failures, func(err error) bool { return client.OutcomeOf(err) == kv.Unknown }) {
		return base.WithExitCode(base.ExitUnknown, err)
	}
	return base.WithExitCode(base.ExitFailure, err)
}

func (c *BatchCmd) readRequests(env *base.Env) (requests []client.BatchRequest, isAtomic bool, err error) {
	var text []byte
	if c.File == "-" {
		text, err = io.ReadAll(env.Stdin)
	} else {
		text, err = os.ReadFile(c.File)
	}
	if err != nil {
		return nil, false, err
	}
	if !utf8.Valid(text) {
		return nil, false, base.Usagef(`the batch is not UTF-8: save it in that encoding, and write binary values as {"base64": "/w=="}`)
	}
	var in parse.Batch[parse.BatchRequest]
	if err := parse.JSON(bytes.TrimPrefix(text, []byte("\ufeff")), &in); err != nil {
		return nil, false, base.Usagef("invalid batch: %s; starling batch --help has an example", parse.DescribeJSONError(err))
	}
	requests = make([]client.BatchRequest, len(in.Requests))
	for i := range requests {
		if requests[i], err = convertBatchRequest(&in.Requests[i]); err != nil {
			return nil, false, base.Usagef("request %d: %w", i, base.StripErrorCode(err))
		}
	}
	return requests, in.Atomic, nil
}

func convertBatchRequest(in *parse.BatchRequest) (client.BatchRequest, error) {
	op, key, err := in.ParseOperation()
	r := client.BatchRequest{
		Op: client.BatchOp(op), Key: key, Value: client.Value{Data: []byte(valueOrZero(in.Value)), ContentType: in.ContentType, Meta: in.Meta},
		ContentEncoding: in.ContentEncoding, TTL: valueOrZero(in.TTL).Duration, Context: in.Context, Overwrite: in.Overwrite,
		Create: in.Create, IfMatch: valueOrZero(in.IfMatch), IfNoneMatch: valueOrZero(in.IfNoneMatch),
	}
	if err == nil && in.WriteID != "" {
		r.WriteID, err = kv.ParseWriteID(in.WriteID)
	}
	return r, err
}

func valueOrZero[T any](p *T) (v T) {
	if p != nil {
		v = *p
	}
	return v
}
