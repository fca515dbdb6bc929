package sim

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/ring"
)

// adminNetwork implements [cluster.Network] for one command. The scheduler delivers each request to the production HTTP handlers of
// a node's admin port, and the whole response back.
type adminNetwork struct {
	w    *world
	name string // unique among the commands that run concurrently
	// The scheduler's goroutine calls these functions, which may be nil.
	isHidden   func(*machine) bool // whether the command cannot reach a running node
	onResponse func(m *machine, path string, body []byte)
}

// adminTimeout is the default time limit of a request.
const adminTimeout = 5 * time.Second

var errAdminDown = errors.New("connection refused")

// FetchState implements [cluster.Network].
func (n *adminNetwork) FetchState(ctx context.Context, _ schema.Cluster) (state schema.Cluster, err error) {
	for _, m := range n.w.machines {
		if err = n.Call(ctx, 0, http.MethodGet, "http://"+m.name+"/v1/cluster", &state); err == nil {
			break
		}
	}
	return state, err
}

// FindMembers implements [cluster.Network].
func (n *adminNetwork) FindMembers(ctx context.Context, state schema.Cluster) []cluster.Member {
	members := make([]cluster.Member, len(state.Nodes))
	var requests sync.WaitGroup
	for i, node := range state.Nodes {
		requests.Go(func() {
			var own schema.Cluster
			o := cluster.Member{Name: node.Name, URL: "http://" + node.Name + "/v1"}
			o.Err = n.Call(ctx, 0, http.MethodGet, o.URL+"/cluster", &own)
			if at := slices.IndexFunc(own.Nodes, func(self schema.Node) bool { return self.Name == o.Name }); at >= 0 {
				o.Self = own.Nodes[at]
			}
			members[i] = o
		})
	}
	requests.Wait()
	return members
}

// Call implements [cluster.Network].
func (n *adminNetwork) Call(ctx context.Context, timeout time.Duration, method, target string, into any) error {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(timeout, adminTimeout))
	defer cancel()
	got := n.send(ctx, method, target, nil)
	if got.err != nil {
		return got.err
	}
	return json.Unmarshal(got.body, into)
}

// FetchDate implements [cluster.Network].
func (n *adminNetwork) FetchDate(ctx context.Context, target string) (time.Time, error) {
	got := n.send(ctx, http.MethodGet, target, nil)
	if got.err != nil {
		return time.Time{}, got.err
	}
	return http.ParseTime(got.date)
}

// Put implements [cluster.Network].
func (n *adminNetwork) Put(ctx context.Context, target string, content []byte) ([]byte, error) {
	got := n.send(ctx, http.MethodPut, target, content)
	return got.body, got.err
}

// Open implements [cluster.Network].
func (n *adminNetwork) Open(ctx context.Context, idleTimeout time.Duration, target string) (io.ReadCloser, error) {
	ctx, cancel := context.WithTimeout(ctx, idleTimeout)
	defer cancel()
	got := n.send(ctx, http.MethodGet, target, nil)
	return io.NopCloser(bytes.NewReader(got.body)), got.err
}

type adminResponse struct {
	body []byte
	date string
	err  error
}

func noResponse(err error) adminResponse {
	return adminResponse{err: &cluster.NoResponseError{Err: err}}
}

// untracedParts matches the parts of a URL that the trace omits: the API's prefix, and the IDs of snapshots, which are random.
var untracedParts = regexp.MustCompile(`/v1\b|%40[0-9a-f]+`)

func (n *adminNetwork) send(ctx context.Context, method, target string, content []byte) adminResponse {
	request, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(content))
	if err != nil {
		return adminResponse{err: err}
	}
	if err := cmp.Or(ctx.Err(), n.w.lifetime.Err()); err != nil { // the goroutines of a command that is ending race with each other
		return noResponse(err)
	}
	name, result := fmt.Sprint(n.name, " ", method, " ", untracedParts.ReplaceAllString(target, "")), make(chan adminResponse, 1)
	n.w.sched.Post(name, func(id uint64) { //nolint:contextcheck // a request outlives the call that sent it
		latency := 100*time.Microsecond + time.Duration(random.Mix(n.w.plan.Seed, id)%uint64(2*time.Millisecond))
		n.w.sched.Schedule(n.w.sched.Now()+latency, name, func() { n.deliver(name, request, latency, result) })
	})
	select {
	case got := <-result:
		return got
	case <-ctx.Done():
		return noResponse(context.Cause(ctx))
	case <-n.w.lifetime.Done():
		return noResponse(errAdminDown)
	}
}

// deliver serves a request, and sends exactly one result, even if the process crashes.
func (n *adminNetwork) deliver(name string, request *http.Request, latency time.Duration, result chan<- adminResponse) {
	w := n.w
	at := slices.IndexFunc(w.machines, func(m *machine) bool { return m.name == request.Host })
	if at < 0 { // the placeholder for a removed node has a name of its own
		result <- noResponse(errAdminDown)
		return
	}
	m := w.machines[at]
	p := m.process
	if p == nil || (n.isHidden != nil && n.isHidden(m)) {
		result <- noResponse(errAdminDown)
		return
	}
	conn := p.connectToAdmin(m)
	respond := func(got adminResponse) {
		w.sched.Post("response to "+name, func(uint64) {
			w.sched.Schedule(w.sched.Now()+latency, "response to "+name, func() {
				if result <- got; got.err != nil {
					_ = conn.Close()
					return
				}
				if p.idleConns = append(p.idleConns, adminConn{conn, w.sched.Now()}); n.onResponse != nil {
					n.onResponse(m, request.URL.Path, got.body)
				}
			})
		})
	}
	stopWatching := context.AfterFunc(p.endpoint.Lifetime, func() {
		_ = conn.Close()
		respond(noResponse(errConnectionLost))
	})
	w.requests.Go(func() {
		if got := exchangeHTTP(conn, request); !p.endpoint.IsDead() && stopWatching() {
			respond(got)
		}
	})
}

// adminConn is a connection to an admin port.
type adminConn struct {
	net.Conn

	idleSince time.Duration
}

// maxIdle is shorter than the time after which a server closes an idle connection.
const maxIdle = time.Minute

// connectToAdmin reuses an idle connection if it can, because growing the stack of a new server goroutine takes a tenth of a run.
func (p *process) connectToAdmin(m *machine) net.Conn {
	for len(p.idleConns) > 0 {
		last := p.idleConns[len(p.idleConns)-1]
		if p.idleConns = p.idleConns[:len(p.idleConns)-1]; m.w.sched.Now()-last.idleSince < maxIdle {
			return last.Conn
		}
		_ = last.Close()
	}
	near, far := net.Pipe()
	p.openAdminPort(m).ServeConn(far, httpd.AdminPort, false)
	return near
}

func exchangeHTTP(conn net.Conn, request *http.Request) adminResponse {
	if err := request.Write(conn); err != nil {
		return noResponse(err)
	}
	response, err := http.ReadResponse(bufio.NewReaderSize(conn, 512), request)
	if err != nil {
		return noResponse(err)
	}
	defer response.Body.Close() //nolint:errcheck // the body is only read
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return noResponse(err)
	}
	if response.StatusCode == http.StatusOK {
		return adminResponse{body: body, date: response.Header.Get("Date")}
	}
	refusal := new(kv.Error)
	return adminResponse{err: errors.Join(refusal, json.Unmarshal(body, refusal))}
}

// openAdminPort returns the HTTP server of the process. It has the routes that backups and restores use.
func (p *process) openAdminPort(m *machine) *httpd.Server {
	if p.admin != nil {
		return p.admin
	}
	gate := access.NewGate(access.Config{
		Open: true, Table: func() (access.Table, access.SyncState) { return access.Table{}, access.Synced },
	})
	server, err := httpd.New(httpd.Config{
		Gate: gate, Audit: audit.New(zap.NewNop()), Registry: prometheus.NewRegistry(), Log: zap.NewNop(), SlowLog: new(slowlog.Log),
		Clock: p.Clock(),
	})
	if err != nil {
		panic(err) // unreachable: the configuration is valid
	}
	reports := nodeReports{p: p, name: m.name}
	service := &admin.Service{
		Server: server, Inspector: reports, Repairs: reports.asRepairs(), Backups: p.Backups(), Buckets: p.BucketAdmin(),
		Defaults: coordinator.Defaults{N: p.defaultN},
	}
	server.SetRoutes(service.Routes())
	m.w.closing.Go(func() {
		<-p.endpoint.Lifetime.Done()
		_ = server.Close(p.endpoint.Lifetime) // it cancels the requests in progress
	})
	p.admin = server
	return server
}

// nodeReports supplies the parts of /cluster and /repairs that package node adds to a core.
type nodeReports struct {
	admin.Inspector

	p    *process
	name string
}

// Cluster implements [admin.Inspector].
func (r nodeReports) Cluster() schema.Cluster {
	view := r.p.Views().Current()
	newest := view.Newest()
	out := schema.Cluster{Node: r.name, ID: view.Cluster().String(), Access: "open", Layout: new(schema.Layout)}
	out.Layout.Copies.Wanted = min(r.p.defaultN, newest.Width())
	for _, member := range newest.Members() {
		node := schema.Node{Name: member.Name, ID: member.ID, Member: true}
		if node.Name == r.name {
			node.AdminAddr, node.Store, node.Incarnation = r.name, r.p.Store().Stats().State.String(), r.p.Store().Starts()
		}
		out.Nodes = append(out.Nodes, node)
	}
	slices.SortFunc(out.Nodes, func(a, b schema.Node) int { return strings.Compare(a.Name, b.Name) })
	for partition := range newest.Partitions() {
		names := make([]string, 0, newest.Width())
		for _, id := range newest.Owners(ring.Partition(partition)) {
			names = append(names, r.p.NodeName(id))
		}
		out.Layout.Partitions = append(out.Layout.Partitions, names)
	}
	return out
}

type (
	unusedRepairs = admin.Repairs
	repairReports struct {
		unusedRepairs

		node nodeReports
	}
)

// asRepairs omits the state of the copies, because the simulated nodes do not look for partitions that all replicas have lost.
func (r nodeReports) asRepairs() admin.Repairs {
	return repairReports{node: r}
}

// Repairs implements [admin.Repairs].
func (r repairReports) Repairs() schema.RepairState {
	return schema.RepairState{
		Node: r.node.name, DefaultN: r.node.p.defaultN, SmallerN: r.node.p.ListSmallerN(),
		Settings: schema.Settings{Shared: setting.Values{"default-n": strconv.Itoa(r.node.p.defaultN)}},
	}
}
