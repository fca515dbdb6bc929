// Package exportcmd implements starling export, and the form of starling import that reads a file. The nodes
// convert the data, one page per request. This package adds the header and the trailer, and retries requests.
package exportcmd

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptrace"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	backupcluster "github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// ExportCmd implements starling export.
type ExportCmd struct {
	base.ClusterFlags
	base.CoverageFlags

	Bucket string `arg:"" help:"The bucket."`
}

// Help returns the long description that --help prints for the command.
func (*ExportCmd) Help() string {
	return `Writes the bucket's properties and keys to standard output, for starling import or other
programs. Clients can keep running, but the export is not a snapshot.

Examples:
  starling export carts > carts.jsonl
  starling export carts | starling import - --bucket carts-copy`
}

// Run exports the bucket. It writes the trailer only after a success, so an import notices any failure.
func (c *ExportCmd) Run(ctx context.Context, env *base.Env) error {
	if err := (kv.Key{Bucket: c.Bucket, Name: "any"}).Validate(); err != nil {
		return base.Usagef("%w", err)
	}
	nodes, err := connect(ctx, env, c.ClusterFlags)
	if err != nil {
		return err
	}
	defer nodes.unread.PrintNote(env)
	header := exportfile.Header{Type: exportfile.TypeHeader, Format: exportfile.Format, Version: exportfile.Version, Bucket: c.Bucket}
	var exists bool
	if header.Properties, exists, err = nodes.inspectBucket(ctx, c.Bucket); err != nil {
		return err
	}
	if !exists && !mustBeCreated(c.Bucket) { // on a node before release 0.9, a listing can miss keys with a smaller n
		page, err := c.fetchPage(ctx, nodes, "")
		if exists = len(page.Lines) > 0 || page.Next != ""; err != nil {
			return base.StripErrorCode(err)
		}
	}
	if !exists {
		return base.WithExitCode(base.ExitNotFound,
			fmt.Errorf("bucket %s does not exist and has no keys: run starling bucket list to see the buckets", c.Bucket))
	}
	return c.writeLines(ctx, env, nodes, header)
}

func (c *ExportCmd) fetchPage(ctx context.Context, nodes *cluster, after string) (page schema.ExportPage, err error) {
	err = nodes.call(ctx, http.MethodGet, "/export/"+c.Bucket+"?after="+after+c.QuerySuffix(), nil, &page)
	nodes.unread.Add(page.Unread)
	return page, err
}

func (c *ExportCmd) writeLines(ctx context.Context, env *base.Env, nodes *cluster, header exportfile.Header) (err error) {
	progress := base.NewProgress(env, "exported", "lines", -1)
	defer progress.Close()
	out := bufio.NewWriter(env.Stdout)
	encoder := json.NewEncoder(out)
	encoder.SetEscapeHTML(false)
	lines := 0
	err = encoder.Encode(header)
	for after, more := "", true; more && err == nil; more = after != "" {
		var page schema.ExportPage
		page, err = c.fetchPage(ctx, nodes, after)
		for _, line := range page.Lines {
			err = cmp.Or(err, encoder.Encode(line))
			progress.AddOne(len(line))
		}
		after, lines = page.Next, lines+len(page.Lines)
	}
	if err == nil {
		err = encoder.Encode(exportfile.Trailer{Type: exportfile.TypeEnd, Lines: &lines})
	}
	if err = cmp.Or(err, out.Flush()); err != nil {
		return fmt.Errorf("the export is incomplete: %w", base.StripErrorCode(err))
	}
	return nil
}

// cluster sends requests to one node, and moves to the next when that fails.
type cluster struct {
	urls     []string
	current  int
	attempts int
	stderr   io.Writer
	unread   base.UnreadNodes
}

const (
	defaultAttempts = 12 // outlasts the few seconds that a cluster needs to detect a dead node
	retryDelay      = 100 * time.Millisecond
	requestTimeout  = schema.TransferTimeout + 15*time.Second
)

// retriedCodes are the errors that another attempt or another node may avoid.
var retriedCodes = []kv.Code{kv.CodeNotReady, kv.CodeOverloaded, kv.CodeTimeout, kv.CodeQuorumUnreached}

func connect(ctx context.Context, env *base.Env, flags base.ClusterFlags) (*cluster, error) {
	urls, err := flags.FindEndpoints(ctx)
	return &cluster{urls: urls, attempts: cmp.Or(flags.Attempts, defaultAttempts), stderr: env.Stderr}, err
}

func codeOf(err error) kv.Code {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return e.Code
	}
	return ""
}

// call sends a request that is safe to repeat, and decodes the JSON response.
func (c *cluster) call(ctx context.Context, method, path string, body []byte, into any) error {
	return c.retry(ctx, func(url string) error { return c.send(ctx, method, url+path, body, into) })
}

// retry calls send with the API's base URL on one node after another, until it succeeds or the attempts are used up.
func (c *cluster) retry(ctx context.Context, send func(url string) error) error {
	for attempt := 1; ; attempt++ {
		err := backupcluster.SendWithinRate(ctx, func() error { return send(c.urls[c.current] + "/v1") })
		if attempt >= c.attempts || base.ExitCode(err) != base.ExitNoResponse && !slices.Contains(retriedCodes, codeOf(err)) {
			return err
		}
		c.current = (c.current + 1) % len(c.urls)
		if err := deadline.Sleep(ctx, time.Duration(attempt)*retryDelay); err != nil {
			return errors.New("interrupted")
		}
	}
}

// send makes one attempt at a request. If the response to an import is lost, send returns only after the node's
// time limit has passed. Until then the node may still be writing, which would duplicate the siblings that a
// retry writes, or remove the later parts of a key.
func (c *cluster) send(ctx context.Context, method, target string, body []byte, into any) error {
	ctx, cancel := context.WithTimeoutCause(ctx, requestTimeout, base.TimeoutError(requestTimeout))
	defer cancel()
	var sent atomic.Bool
	trace := &httptrace.ClientTrace{WroteRequest: func(info httptrace.WroteRequestInfo) { sent.Store(info.Err == nil) }}
	err := fetchJSON(httptrace.WithClientTrace(ctx, trace), method, target, body, into)
	if method == http.MethodPost && sent.Load() && base.ExitCode(err) == base.ExitNoResponse && ctx.Err() == nil {
		base.Printf(c.stderr, "%v\nwaiting up to %v, because the node may still be writing\n", err, requestTimeout)
		<-ctx.Done()
	}
	return err
}

func fetchJSON(ctx context.Context, method, target string, body []byte, into any) error {
	response, err := base.Send(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return err
	}
	defer response.Close() //nolint:errcheck // the body is only read
	document, err := io.ReadAll(io.LimitReader(response, 2*exportfile.MaxLineBytes))
	if err != nil {
		return base.NoResponseError(ctx, target, err)
	}
	return json.Unmarshal(document, into)
}

// writableProperties are the fields of [schema.Bucket] that are settings.
var writableProperties = []string{
	"policy", "n", "r", "w", "ttl", "max_value", "max_siblings", "home", "home_zone", "replicas_only", "reap_after", "quota",
}

// mustBeCreated reports whether a bucket refuses all requests until it has properties.
func mustBeCreated(name string) bool { return name == kv.Ungrouped(name)+kv.GroupSlot }

// inspectBucket returns a bucket's properties, and reports whether it has properties or keys.
func (c *cluster) inspectBucket(ctx context.Context, name string) (properties map[string]json.RawMessage, exists bool, err error) {
	err = c.call(ctx, http.MethodGet, "/buckets/"+name, nil, &properties)
	if codeOf(err) != kv.CodeNotFound {
		maps.DeleteFunc(properties, func(field string, _ json.RawMessage) bool { return !slices.Contains(writableProperties, field) })
		return properties, true, err
	}
	if mustBeCreated(name) {
		return nil, false, nil
	}
	var page struct {
		Keys []json.RawMessage `json:"keys"`
		Next json.RawMessage   `json:"next"`
	}
	err = c.call(ctx, http.MethodGet, "/kv/"+name+"?limit=1", nil, &page)
	return nil, len(page.Keys) > 0 || page.Next != nil, err
}
