package cluster

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// testNetwork implements Network over HTTP.
type testNetwork struct {
	client     http.Client
	fetchState func(known schema.Cluster) (schema.Cluster, error) // if nil, no node reports the state
}

func (s *Client) testNetwork() *testNetwork { return s.network.(*testNetwork) } //nolint:forcetypeassert,errcheck // newTestCluster sets it

func (n *testNetwork) FetchState(_ context.Context, known schema.Cluster) (schema.Cluster, error) {
	if n.fetchState == nil {
		return schema.Cluster{}, errRefused
	}
	return n.fetchState(known)
}

func (*testNetwork) FindMembers(_ context.Context, state schema.Cluster) (members []Member) {
	for _, n := range state.Nodes {
		o := Member{Name: n.Name, URL: "http://" + n.AdminAddr}
		if n.AdminAddr == "" {
			o.Err = errRefused
		}
		members = append(members, o)
	}
	return members
}

func (n *testNetwork) send(ctx context.Context, timeout time.Duration, method, target string, content []byte) (io.ReadCloser, error) {
	request, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(content))
	if err != nil {
		return nil, err
	}
	client := n.client
	client.Timeout = timeout
	response, err := client.Do(request)
	if err != nil {
		return nil, &NoResponseError{err}
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}
	refusal := new(kv.Error)
	return nil, errors.Join(refusal, json.NewDecoder(response.Body).Decode(refusal), response.Body.Close())
}

func (n *testNetwork) Call(ctx context.Context, timeout time.Duration, method, target string, into any) error {
	body, err := n.send(ctx, cmp.Or(timeout, broadcastTimeout), method, target, nil)
	if err != nil {
		return err
	}
	return errors.Join(json.NewDecoder(body).Decode(into), body.Close())
}

func (*testNetwork) FetchDate(context.Context, string) (time.Time, error) {
	return time.Now().Truncate(time.Second), nil
}

func (n *testNetwork) Put(ctx context.Context, target string, content []byte) ([]byte, error) {
	body, err := n.send(ctx, 0, http.MethodPut, target, content)
	if err != nil {
		return nil, err
	}
	response, err := io.ReadAll(body)
	return response, errors.Join(err, body.Close())
}

func (n *testNetwork) Open(ctx context.Context, idleTimeout time.Duration, target string) (io.ReadCloser, error) {
	return n.send(ctx, idleTimeout, http.MethodGet, target, nil)
}
