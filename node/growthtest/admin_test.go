package growthtest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"slices"
	"time"

	backupcluster "github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

// adminNetwork reaches the admin ports, as a command does. Each request takes a round trip. It implements [backupcluster.Network].
type adminNetwork struct{ cluster *cluster }

const firstNode = "http://n1/v1"

func (a adminNetwork) send(ctx context.Context, method, target string, content []byte) ([]byte, http.Header, error) {
	request, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(content))
	if err != nil {
		return nil, nil, err
	}
	a.cluster.awaitRoundTrip()
	at := slices.IndexFunc(a.cluster.members, func(m *member) bool { return describeMember(m.ID()).Name == request.Host })
	conn, err := a.cluster.members[at].admin.DialWithLocalAddr(loopback)
	if err != nil {
		return nil, nil, err
	}
	defer conn.Close()
	request.Host = "localhost"
	if err := request.Write(conn); err != nil {
		return nil, nil, err
	}
	response, err := http.ReadResponse(bufio.NewReader(conn), request)
	if err != nil {
		return nil, nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		refusal := new(kv.Error)
		err = errors.Join(refusal, json.Unmarshal(body, refusal))
	}
	return body, response.Header, err
}

// exchange sends a request to the first node, and decodes the response. An error ends the test.
func (a adminNetwork) exchange(method, path string, content []byte, into any) {
	a.cluster.t.Helper()
	body, _, err := a.send(a.cluster.t.Context(), method, firstNode+path, content)
	a.cluster.check(err)
	a.cluster.check(json.Unmarshal(body, into))
}

func (a adminNetwork) FetchState(ctx context.Context, _ schema.Cluster) (state schema.Cluster, err error) {
	err = a.Call(ctx, 0, http.MethodGet, firstNode+"/cluster", &state)
	return state, err
}

func (adminNetwork) FindMembers(_ context.Context, state schema.Cluster) (members []backupcluster.Member) {
	for _, n := range state.Nodes {
		members = append(members, backupcluster.Member{Name: n.Name, URL: "http://" + n.Name + "/v1", Self: n})
	}
	return members
}

func (a adminNetwork) Call(ctx context.Context, _ time.Duration, method, target string, into any) error {
	body, _, err := a.send(ctx, method, target, nil)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, into)
}

func (a adminNetwork) FetchDate(ctx context.Context, target string) (time.Time, error) {
	_, header, err := a.send(ctx, http.MethodGet, target, nil)
	if err != nil {
		return time.Time{}, err
	}
	return http.ParseTime(header.Get("Date"))
}

func (a adminNetwork) Put(ctx context.Context, target string, content []byte) ([]byte, error) {
	body, _, err := a.send(ctx, http.MethodPut, target, content)
	return body, err
}

func (a adminNetwork) Open(ctx context.Context, _ time.Duration, target string) (io.ReadCloser, error) {
	body, _, err := a.send(ctx, http.MethodGet, target, nil)
	return io.NopCloser(bytes.NewReader(body)), err
}

// inspector supplies the part of /cluster that backups need.
type inspector struct {
	admin.Inspector

	node *core.Core
}

func (i inspector) Cluster() schema.Cluster {
	view := i.node.Views().Current()
	layout := view.Newest()
	out := schema.Cluster{Node: i.node.NodeName(i.node.ID()), ID: view.Cluster().String(), Access: "open", Layout: new(schema.Layout)}
	out.Layout.Copies.Wanted = i.node.Options().Defaults.N
	for _, m := range layout.Members() {
		out.Nodes = append(out.Nodes, schema.Node{
			Name: m.Name, ID: m.ID, Member: true, AdminAddr: m.Name, Store: i.node.Store().Stats().State.String(),
		})
	}
	for partition := range layout.Partitions() {
		names := make([]string, 0, layout.Width())
		for _, id := range layout.Owners(ring.Partition(partition)) {
			names = append(names, i.node.NodeName(id))
		}
		out.Layout.Partitions = append(out.Layout.Partitions, names)
	}
	return out
}

// repairService is an alias, because an embedded [admin.Repairs] would hide its own method Repairs.
type repairService = admin.Repairs

// repairReports supplies the part of /repairs that backups need.
type repairReports struct {
	repairService

	node *core.Core
}

func (r repairReports) Repairs() schema.RepairState {
	return schema.RepairState{Node: r.node.NodeName(r.node.ID()), DefaultN: r.node.Options().Defaults.N}
}
