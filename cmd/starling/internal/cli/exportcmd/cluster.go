package exportcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	backupcluster "github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// cluster sends the requests of an export or import. Its client repeats them, and moves to another node when one fails.
type cluster struct {
	client *client.Client
	stderr io.Writer
	unread base.UnreadNodes
}

const defaultAttempts = 12 // outlasts the few seconds that a cluster needs to detect a dead node

// withCluster calls use with a connection to the cluster, and closes it afterward.
func withCluster(ctx context.Context, env *base.Env, flags base.ClusterFlags, use func(*cluster) error) error {
	flags.Attempts = cmp.Or(flags.Attempts, defaultAttempts)
	return flags.WithClient(ctx, func(cl *client.Client) error { return use(&cluster{client: cl, stderr: env.Stderr}) })
}

// send sends a request that is safe to repeat, and decodes the JSON response.
func (c *cluster) send(ctx context.Context, call client.Call, into any) error {
	call.Timeout = schema.TransferTimeout
	return backupcluster.SendWithinRate(ctx, func() error {
		body, err := c.client.Call(ctx, call)
		if err != nil {
			return err
		}
		return json.Unmarshal(body, into)
	})
}

func (c *cluster) get(ctx context.Context, path string, query url.Values, into any) error {
	return c.send(ctx, client.Call{Method: http.MethodGet, Path: path, Query: query}, into)
}

// writableProperties are the fields of [schema.Bucket] that are settings.
var writableProperties = []string{
	"policy", "n", "r", "w", "ttl", "max_value", "max_siblings", "home", "home_zone", "replicas_only", "reap_after", "quota",
}

// mustBeCreated reports whether a bucket refuses all requests until it has properties.
func mustBeCreated(name string) bool { return name == kv.Ungrouped(name)+kv.GroupSlot }

// inspectBucket returns a bucket's properties, and reports whether it has properties or keys.
func (c *cluster) inspectBucket(ctx context.Context, name string) (properties map[string]json.RawMessage, exists bool, err error) {
	err = c.get(ctx, "/buckets/"+name, nil, &properties)
	if !client.IsNotFound(err) {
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
	err = c.get(ctx, "/kv/"+name, url.Values{"limit": {"1"}}, &page)
	return nil, len(page.Keys) > 0 || page.Next != nil, err
}
