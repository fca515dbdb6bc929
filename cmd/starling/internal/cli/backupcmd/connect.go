package backupcmd

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/node/api/schema"
)

// Cluster is a running cluster as the source of a backup or the target of a restore.
type Cluster struct {
	cluster.Target

	mu     sync.Mutex
	linked map[string]bool // the buckets that the restore skips; true if the backup may have them
}

// Connect finds the cluster and the admin ports of its members.
func Connect(ctx context.Context, flags base.ClusterFlags) (*Cluster, error) {
	client, err := cluster.Connect(ctx, httpNetwork{flags})
	if err != nil {
		return nil, err
	}
	s := new(Cluster)
	s.Client, s.SkipBucket = client, s.skipLinked
	return s, nil
}

// SetRestoreSource sets the backup to restore from, and whether to restore data that was deleted after it.
// Call it before Restore or Undelete.
func (s *Cluster) SetRestoreSource(m *backup.Manifest, deleted bool) {
	s.Manifest, s.WithDeleted = m, deleted
}

// newRetryReporter returns a function that prints the first error that is retried. A node cannot tell a mistyped ~slot bucket from
// one that it has yet to learn of, but the user can.
func newRetryReporter(env *base.Env) func(error) {
	var once sync.Once
	return func(err error) {
		once.Do(func() {
			base.Printf(env.Stderr, "retrying for up to %.0f minutes: %v\n", cluster.RetryWindow.Minutes(), base.StripErrorCode(err))
		})
	}
}

// httpNetwork implements [cluster.Network] with the credentials that the context carries.
type httpNetwork struct{ flags base.ClusterFlags }

// FetchState fetches the cluster state from the seed nodes or, if they fail, from any previously known node.
func (h httpNetwork) FetchState(ctx context.Context, known schema.Cluster) (schema.Cluster, error) {
	c, err := h.flags.FetchCluster(ctx)
	for _, n := range known.Nodes {
		if err == nil || n.ClientAddr == "" {
			continue
		}
		err = base.GetJSON(ctx, base.URLFor(ctx, n.ClientAddr)+"/v1/cluster", &c)
	}
	return c, err
}

// FindMembers finds the admin ports of the members.
func (httpNetwork) FindMembers(ctx context.Context, c schema.Cluster) (members []cluster.Member) {
	for _, o := range base.FindAdminEndpoints(ctx, c, base.IsMember) {
		members = append(members, cluster.Member(o))
	}
	return members
}

// Call sends a request without a body, and decodes the JSON response.
func (httpNetwork) Call(ctx context.Context, timeout time.Duration, method, target string, into any) error {
	if timeout == 0 {
		return base.CallJSON(ctx, method, target, into)
	}
	return base.CallJSONWithin(ctx, timeout, method, target, into)
}

// FetchDate returns the time in the Date header of a node's response.
func (httpNetwork) FetchDate(ctx context.Context, target string) (time.Time, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, target, http.NoBody)
	if err != nil {
		return time.Time{}, err
	}
	caller := base.CallerFrom(ctx)
	response, err := caller.Bearer.Do(caller.HTTPClient.Do, request)
	if err != nil {
		return time.Time{}, base.NoResponseError(ctx, target, err)
	}
	defer response.Body.Close()                                                      //nolint:errcheck // the body is only read
	_, _ = io.Copy(io.Discard, io.LimitReader(response.Body, base.MaxResponseBytes)) // keeps the connection usable
	return http.ParseTime(response.Header.Get("Date"))
}

// Put sends a PUT request, and returns the whole response.
func (httpNetwork) Put(ctx context.Context, target string, content []byte) ([]byte, error) {
	response, err := base.Send(ctx, http.MethodPut, target, bytes.NewReader(content))
	if err != nil {
		return nil, err
	}
	defer response.Close() //nolint:errcheck // the body is only read
	body, err := io.ReadAll(response)
	if err != nil {
		return nil, base.NoResponseError(ctx, target, err)
	}
	return body, nil
}

// Open sends a GET request whose response may be of any length.
func (httpNetwork) Open(ctx context.Context, idleTimeout time.Duration, target string) (io.ReadCloser, error) {
	return base.OpenStreamWithin(ctx, idleTimeout, target)
}
