package api

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

func TestMain(m *testing.M) {
	flag.Parse()
	goleak.VerifyTestMain(m)
}

var update = flag.Bool("update", false, "rewrite the golden files")

// The tests use a fixed time and write id, so that responses can be compared with golden files.
var (
	epoch  = time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC)
	testID = "019abc00-0000-7000-8000-000000000001"
)

func testKeyring() *vclock.Keyring { return keyringOf("cluster", epoch) }

func keyringOf(cluster string, now time.Time) *vclock.Keyring {
	return vclock.NewKeyring([]byte("secret"), []byte(cluster), func() time.Time { return now })
}

func newClock(actor, counter uint64) vclock.Clock {
	return vclock.Clock{{Actor: vclock.Actor(actor), Counter: counter}}
}

func newToken(actor, counter uint64) vclock.Token {
	return vclock.Token{Seen: newClock(actor, counter), Floor: newClock(actor, counter)}
}

// newValue returns a sibling as the coordinator would return it.
func newValue(actor uint64, data string, change ...func(*kv.Sibling)) coordinator.Value {
	s := kv.Sibling{
		Kind: kv.KindValue, N: 3, Stamp: kv.HLC(0).Next(epoch),
		Length: uint64(len(data)), Checksum: kv.Checksum([]byte(data)), Inline: []byte(data),
	}
	for _, f := range change {
		f(&s)
	}
	return coordinator.Value{
		Version: kv.Version{Dot: vclock.Dot{Actor: vclock.Actor(actor), Counter: 1}, Value: s}, Data: s.Inline,
	}
}

func withContentType(contentType string) func(*kv.Sibling) {
	return func(s *kv.Sibling) { s.ContentType = contentType }
}

func withMeta(meta ...kv.Meta) func(*kv.Sibling) {
	return func(s *kv.Sibling) { s.Meta = meta }
}

// readResult returns the result of a coordinator read that found the given values.
func readResult(values ...coordinator.Value) coordinator.GetResult {
	g := coordinator.GetResult{Values: values, Token: newToken(7, 9)}
	versions := make([]kv.Version, 0, len(values))
	for _, v := range values {
		versions = append(versions, v.Version)
	}
	if len(versions) > 0 {
		g.ETag = kv.ETag(versions)
	}
	return g
}

// fakeKV is a KV that records its requests. A test can set get, put and list to override the default results.
type fakeKV struct {
	memoryItems

	get func(context.Context, coordinator.Get) (coordinator.GetResult, error)
	put func(context.Context, coordinator.Put) (coordinator.PutResult, error)

	list func(context.Context, coordinator.List) (coordinator.ListResult, error)

	mu   sync.Mutex
	gets []coordinator.Get
	puts []coordinator.Put
}

func (k *fakeKV) Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	k.mu.Lock()
	k.gets = append(k.gets, g)
	k.mu.Unlock()
	if k.get == nil {
		return readResult(newValue(1, "milk")), nil
	}
	return k.get(ctx, g)
}

func (k *fakeKV) List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error) {
	if k.list == nil {
		return coordinator.ListResult{Keys: []coordinator.ListedKey{{Name: "k"}}}, nil
	}
	return k.list(ctx, l)
}

func (k *fakeKV) Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	k.mu.Lock()
	k.puts = append(k.puts, p)
	k.mu.Unlock()
	if k.put == nil {
		return coordinator.PutResult{Token: newToken(7, 10), ETag: 5, Siblings: 1, Acked: []string{"n1", "n2"}}, nil
	}
	return k.put(ctx, p)
}

// requestLog describes the requests that reached the store: first the puts, then the gets.
func (k *fakeKV) requestLog() []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	out := make([]string, 0, len(k.puts)+len(k.gets))
	for _, p := range k.puts {
		out = append(out, fmt.Sprintf("put %v=%q", p.Key, p.Value))
	}
	for _, g := range k.gets {
		out = append(out, "get "+g.Key.String())
	}
	return out
}

// testServer is a server under test that listens on both its ports.
type testServer struct {
	*Server

	t           *testing.T
	data, admin string
}

// addr returns the address of one of the server's ports.
func (n *testServer) addr(p httpd.Port) string {
	if p == httpd.AdminPort {
		return n.admin
	}
	return n.data
}

func newServer(tb testing.TB, store data.KV, change ...func(*Options)) *Server {
	tb.Helper()
	keyring := testKeyring()
	o := Options{
		KV: store, Watch: fixedEvents(nil), Clock: kv.NewClock(time.Now), Inspector: &fakeInspector{}, Repairs: &fakeRepairs{},
		Rebalancer: &fakeRebalancer{}, Backups: &fakeBackups{},
		Usage: fakeUsage{}, Overview: &fakeOverview{},
		Compact: func(_, _ bool) schema.Compaction { return schema.Compaction{} }, LinkSetup: fakeLinkSetup{},
		ServeLink: acceptLinkCall,
		Atomic: func(ctx context.Context, b atomicbatch.Batch) ([]coordinator.GetResult, error) { // shows a patch to the store as a put
			r := b.Requests[0]
			_, err := store.Put(ctx, coordinator.Put{Key: r.Key, Value: r.Value, Condition: r.Condition, WriteID: b.WriteID})
			return nil, err
		},
		Copy: func(context.Context, wholekey.Source, wholekey.Target, wholekey.CopyMode) (bool, error) {
			return true, nil
		},
		Buckets: &fakeBuckets{table: tableWithBucket(tb, "b", bucket.Change{})}, Defaults: coordinator.Defaults{N: 3},
		Audit: audit.New(zap.NewNop()), LogLevel: new(zap.NewAtomicLevel()),
		Keyring: func() *vclock.Keyring { return keyring }, Registry: prometheus.NewRegistry(), Log: zap.NewNop(), Timeout: time.Minute,
	}
	withAccess(new(fakeAccess))(&o)
	for _, f := range change {
		f(&o)
	}
	s, err := New(o)
	if err != nil {
		tb.Fatal(err)
	}
	return s
}

func startServer(t *testing.T, store data.KV, change ...func(*Options)) *testServer {
	t.Helper()
	s := newServer(t, store, change...)
	n := &testServer{Server: s, t: t}
	var serving sync.WaitGroup
	for _, p := range []struct {
		serve func(net.Listener) error
		addr  *string
	}{{s.Serve, &n.data}, {s.ServeAdmin, &n.admin}} {
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		*p.addr = ln.Addr().String()
		serving.Go(func() {
			if err := p.serve(ln); err != nil {
				t.Error(err)
			}
		})
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if err := s.Close(ctx); err != nil {
			t.Error("close:", err)
		}
		serving.Wait()
		if used := s.server.Usage().HeldBytes; used != 0 {
			t.Errorf("%d bytes of the budget were never released", used)
		}
		if used := s.server.Usage().Requests; used != 0 {
			t.Errorf("%d requests were never released", used)
		}
	})
	return n
}

func withLimits(l httpd.Limits) func(*Options) { return func(o *Options) { o.Limits = l } }

// rawClient is a connection on which a test sends raw bytes to the server.
type rawClient struct {
	net.Conn

	t  *testing.T
	in *bufio.Reader
}

func (n *testServer) dial() *rawClient { return dial(n.t, n.data) }

func dial(t *testing.T, addr string) *rawClient {
	t.Helper()
	c, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	limit := 20 * time.Second
	if testing.Short() { // short runs use the race detector, under which a large reply can take that long
		limit = 2 * time.Minute
	}
	if err := c.SetDeadline(time.Now().Add(limit)); err != nil {
		t.Fatal(err)
	}
	return &rawClient{Conn: c, t: t, in: bufio.NewReader(c)}
}

func (w *rawClient) send(text string) {
	w.t.Helper()
	if _, err := io.WriteString(w, text); err != nil {
		w.t.Fatal(err)
	}
}

// response is an HTTP response whose body has been read completely.
type response struct {
	*http.Response

	status int
	body   string
}

// readResponse reads the response to a request with the given method.
func (w *rawClient) readResponse(method string) response {
	w.t.Helper()
	a, err := w.tryReadResponse(method)
	if err != nil {
		w.t.Fatal("no response: ", err)
	}
	return a
}

func (w *rawClient) tryReadResponse(method string) (response, error) {
	resp, err := http.ReadResponse(w.in, &http.Request{Method: method})
	if err != nil {
		return response{}, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return response{resp, resp.StatusCode, string(body)}, err
}

// expectClosed fails the test unless the server closes the connection without sending another byte.
func (w *rawClient) expectClosed() {
	w.t.Helper()
	if b, err := io.ReadAll(w.in); err != nil || len(b) > 0 {
		w.t.Errorf("connection not closed: %q, %v", b, err)
	}
	_ = w.Close()
}

// do sends one request to the data port on a new connection, and returns the response.
func (n *testServer) do(method, target, body string, header ...string) response {
	n.t.Helper()
	return do(n.t, n.data, method, target, body, header...)
}

// do sends one request for a target that follows the prefix /v1.
func do(t *testing.T, addr, method, target, body string, header ...string) response {
	t.Helper()
	return doVerbatim(t, addr, method, "/v1"+target, body, header...)
}

// doVerbatim is like do, but adds no prefix.
func doVerbatim(t *testing.T, addr, method, target, body string, header ...string) response {
	t.Helper()
	w := dial(t, addr)
	defer w.Close()
	if (method == "PUT" || body != "") && !strings.Contains(strings.Join(header, "\n"), "Content-Length") {
		header = append(header, fmt.Sprintf("Content-Length: %d", len(body)))
	}
	w.send(formatVerbatim(method, target, header...) + body)
	return w.readResponse(method)
}

// formatRequest returns the head of a request for a target that follows the prefix /v1.
func formatRequest(method, target string, header ...string) string {
	return formatVerbatim(method, "/v1"+target, header...)
}

func formatVerbatim(method, target string, header ...string) string {
	return method + " " + target + " HTTP/1.1\r\n" + strings.Join(append([]string{"Host: starling"}, header...), "\r\n") + "\r\n\r\n"
}

// checkGolden compares text with a file under testdata.
func checkGolden(t *testing.T, name, text string) {
	t.Helper()
	path := filepath.Join("testdata", name)
	if *update {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if text != string(want) {
		t.Errorf("%s differs; run with -update and look at the difference. Got:\n%s\nwant:\n%s", path, text, want)
	}
}

var errBroken = errors.New("the disk is on fire")

func noKeyring() *vclock.Keyring { return nil }

// fakeInspector implements [admin.Inspector] with fixed results.
type fakeInspector struct {
	noLayout bool
	checks   []schema.Check
	held     []admin.StoredRecord
	explain  coordinator.Explanation
	err      error
}

func (i *fakeInspector) Cluster() schema.Cluster {
	c := schema.Cluster{
		Node: "n1", ID: "6f1e", View: "00000000000000ab",
		Nodes: []schema.Node{
			{
				Name: "n1", ID: 0xa1, Zone: "z1", ClientAddr: "127.0.0.1:8701", AdminAddr: "127.0.0.1:8801", PeerAddr: "127.0.0.1:8901",
				Alive: true, Member: true, Incarnation: 1, Partitions: 2,
			},
			{Name: "n2", ID: 0xa2, Member: true, Incarnation: 4, Partitions: 1},
		},
		Layout: &schema.Layout{Version: 1, Hash: "beef", Partitions: [][]string{{"n1", "n2"}, {"n2", "n1"}}},
	}
	if i.noLayout {
		c.Layout = nil
	}
	return c
}

func (i *fakeInspector) Checks() []schema.Check { return i.checks }

func (*fakeInspector) Secrets() schema.Secrets {
	return schema.Secrets{Node: "n1", Secrets: []schema.Secret{{ID: "3f2a9c01", Used: true}}}
}

func (i *fakeInspector) Replica(context.Context, kv.Key, bool) ([]admin.StoredRecord, error) {
	return i.held, i.err
}

func (i *fakeInspector) Partitions(_ context.Context, _, _ int, hints bool, fn func(admin.StoredRecord) error) error {
	for _, h := range i.held {
		if (h.Target != "") != hints {
			continue
		}
		if err := fn(h); err != nil {
			return err
		}
	}
	return i.err
}

func (i *fakeInspector) Explain(context.Context, kv.Key, int) (coordinator.Explanation, error) {
	return i.explain, i.err
}

// fakeRepairs implements [admin.Repairs] and records its calls.
type fakeRepairs struct {
	scopes      []admin.RepairScope
	quarantined []quarantine.Entry
	resolved    []string // the action, key and hash of each Restore and Discard
	err         error
}

func (r *fakeRepairs) AcknowledgeLoss() error { return r.err }

func (r *fakeRepairs) ConfirmStart() error { return r.err }

func (r *fakeRepairs) Repairs() schema.RepairState {
	age := 12.5
	return schema.RepairState{
		Node: "n1", Sync: schema.SyncState{Registered: true, CatchingUp: 3, Partitions: 64, Cause: "emptied", Pulled: 7},
		Hints: []schema.HintState{{Node: "n2", Count: 2, Bytes: 80, Oldest: 1.5}}, Found: 9, Healed: 8, OldestClean: &age,
		Run: &schema.RepairRun{Done: 1, Total: 2, Keys: 3, Healed: 3, Bytes: 900},
	}
}

func (r *fakeRepairs) Repair(s admin.RepairScope) error {
	r.scopes = append(r.scopes, s)
	return r.err
}

// Quarantine returns a page of the fake entries, starting after the given position.
func (r *fakeRepairs) Quarantine(_ context.Context, after kv.Slot, limit int) ([]quarantine.Entry, bool, error) {
	from := 0
	if after != (kv.Slot{}) {
		from = 1 + slices.IndexFunc(r.quarantined, func(e quarantine.Entry) bool { return e.Slot == after })
	}
	rest := r.quarantined[from:]
	return rest[:min(limit, len(rest))], limit < len(rest), r.err
}

func (r *fakeRepairs) Restore(_ context.Context, key kv.Key, hash string) (quarantine.Outcome, error) {
	return r.resolveRecord("restore", key, hash, quarantine.Restored, quarantine.Deletion, quarantine.AlreadyPresent)
}

func (r *fakeRepairs) Discard(_ context.Context, key kv.Key, hash string) (quarantine.Outcome, error) {
	return r.resolveRecord("discard", key, hash, quarantine.Discarded, quarantine.Discarded, quarantine.Discarded)
}

// resolveRecord logs a call of Restore or Discard, and returns a fake outcome. The outcome reports became[i]
// as the result for the record's i-th sibling.
func (r *fakeRepairs) resolveRecord(what string, key kv.Key, hash string, became ...quarantine.SiblingResult) (quarantine.Outcome, error) {
	r.resolved = append(r.resolved, fmt.Sprintf("%s %q %s", what, key.Name, hash))
	out := quarantine.Outcome{Removed: true}
	if i := slices.IndexFunc(r.quarantined, func(e quarantine.Entry) bool { return e.Key == key }); i >= 0 {
		out.Record = r.quarantined[i].Record
	}
	out.Results = became[:len(out.Record.Live)]
	return out, r.err
}

// fakeBackups implements [admin.Backups] for a node without data.
type fakeBackups struct{ made []schema.BackupInfo }

func (*fakeBackups) Summarize(context.Context, []uint16) ([]backup.Summary, error) { return nil, nil }

func (*fakeBackups) Snapshot(context.Context, []uint16) ([]backup.Summary, error) { return nil, nil }

func (*fakeBackups) SnapshotOrRedirect(context.Context, []uint16) ([]backup.Summary, error) {
	return nil, nil
}

func (*fakeBackups) ReadChanges(context.Context, []backup.ChangeWant) (backup.ChangePage, error) {
	return backup.ChangePage{}, nil
}

func (*fakeBackups) Release(uint64) {}

func (*fakeBackups) SetLease(uint64, time.Duration) {}

func (*fakeBackups) Deletes() map[string]uint64 { return nil }

func (*fakeBackups) Read(context.Context, backup.Want, func([]byte) error) error { return nil }

func (*fakeBackups) ReportRestore(bool) error { return nil }

func (*fakeBackups) RecordRestored(schema.RestoredBackup) error { return nil }

func (*fakeBackups) ListRestored() ([]schema.RestoredBackup, error) { return nil, nil }

func (*fakeBackups) IsRestoring() bool { return false }

func (b *fakeBackups) RecordBackup(made schema.BackupInfo) error {
	b.made = append(b.made, made)
	return nil
}

func (*fakeBackups) Restore(_ context.Context, records []admin.BackupRecord, _ admin.RestoreMode) []admin.RestoreOutcome {
	return make([]admin.RestoreOutcome, len(records))
}

// Limits of the API in bytes. The tests repeat them, because clients depend on them.
const (
	metaLimit  = 8 << 10  // metadata of one value
	headLimit  = 96 << 10 // request line and headers
	headBuffer = 4 << 10  // initial read buffer of a connection
	// The first uncountedBytes of each request body do not count against the server's memory budget.
	uncountedBytes = 8 << 10
	mutationLimit  = 6*coordinator.MaxMutationBytes + 64<<10 // JSON body of a request that changes a counter or a collection
)
