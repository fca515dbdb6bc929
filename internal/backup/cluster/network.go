package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// Network reaches the admin ports of a cluster's nodes. A target is the URL of a [Member], followed by a path and a query.
// If a node refuses a request, the error wraps a [kv.Error]. If it does not respond, the error wraps a [NoResponseError].
type Network interface {
	// FetchState returns the cluster state from any node. known is the last known state, which is empty in the first call.
	FetchState(ctx context.Context, known schema.Cluster) (schema.Cluster, error)
	// FindMembers checks how each member of the cluster can be reached.
	FindMembers(ctx context.Context, state schema.Cluster) []Member
	// Call sends a request without a body, and decodes the JSON response. A timeout of 0 selects the default for short requests.
	Call(ctx context.Context, timeout time.Duration, method, target string, into any) error
	// FetchDate sends a GET request, and returns the time in the Date header of the response.
	FetchDate(ctx context.Context, target string) (time.Time, error)
	// Put sends a PUT request, and returns the whole response.
	Put(ctx context.Context, target string, content []byte) ([]byte, error)
	// Open sends a GET request whose response may be of any length. A read fails after idleTimeout without data.
	Open(ctx context.Context, idleTimeout time.Duration, target string) (io.ReadCloser, error)
}

// Member says how to reach the admin port of one node.
type Member struct {
	Name string
	URL  string      // base URL of the admin routes, including /v1, and possibly proxied by another node
	Self schema.Node // the node's description of itself
	Err  error       // why the admin port is unreachable; nil if it is reachable
}

// NoResponseError means that a node did not respond, or that its response was cut short. Another replica may succeed.
type NoResponseError struct{ Err error }

func (e *NoResponseError) Error() string { return e.Err.Error() }

func (e *NoResponseError) Unwrap() error { return e.Err }

// broadcastTimeout limits a short request that goes to all members.
const broadcastTimeout = 5 * time.Second

func withTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, fmt.Errorf("no data for %v", d))
}

// GetJSON fetches a short JSON document from a node, and decodes it into the last argument.
func (s *router) GetJSON(ctx context.Context, target string, into any) error {
	return s.network.Call(ctx, 0, http.MethodGet, target, into)
}

// PutJSON sends content to a node with PUT, and decodes the JSON response into the last argument.
func (s *router) PutJSON(ctx context.Context, target string, content []byte, into any) error {
	response, err := s.network.Put(ctx, target, content)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(response, into); err != nil {
		return &NoResponseError{fmt.Errorf("%s: the response was cut short: %w", target, err)}
	}
	return nil
}

// SendWithinRate repeats a request while the token's rate limit refuses it, so that a long job slows down instead of failing.
func SendWithinRate(ctx context.Context, send func() error) error {
	for {
		err := send()
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeOverRate || deadline.Sleep(ctx, time.Second) != nil {
			return err
		}
	}
}

// findSelf returns the entry of the named node in the state that this node has reported. A failed member and its replacement
// may share a name, but only the reporting node has an admin address.
func findSelf(state schema.Cluster, name string) (self schema.Node) {
	for _, n := range state.Nodes {
		if n.Name == name && self.AdminAddr == "" {
			self = n
		}
	}
	return self
}
