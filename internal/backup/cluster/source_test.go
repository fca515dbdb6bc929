package cluster

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/schema"
)

// newTestCluster returns a cluster with one partition. Its parameters are the names of the partition's
// replicas, the URL that all members share, and the names of the members.
func newTestCluster(owners []string, at string, members ...string) *Client {
	found := &router{network: new(testNetwork), refreshing: make(chan struct{}, 1)}
	list := make([]Member, len(members))
	for i, name := range members {
		list[i] = Member{Name: name, URL: at}
	}
	found.setCluster(schema.Cluster{Layout: &schema.Layout{Partitions: [][]string{owners}}}, list)
	return newClient(found)
}

// The test checks two rules:
//
//   - A backup must read records from the replica that computed the Merkle tree. Only that replica has
//     fetched the other replicas' records.
//   - If that replica is not the first in the preference list, the backup must report the first as missed.
//     Writes with n=1 are stored only on the first.
func TestReadUsesOwnerThatMerged(t *testing.T) {
	var before atomic.Value
	before.Store([]string{})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/backup/look" {
			var empty merkle.Tree
			look := schema.PartitionTree{Tree: merkle.AppendTree(nil, &empty)}
			look.EarlierOwners, _ = before.Load().([]string)
			_ = json.NewEncoder(w).Encode(schema.BackupTrees{HashVersion: merkle.HashVersion, Partitions: []schema.PartitionTree{look}})
		}
	}))
	defer server.Close()
	s := newTestCluster([]string{"n1", "n2", "n3"}, server.URL, "n1", "n2")
	read := func() error {
		return s.Read(t.Context(), []backup.Want{{Leaves: []uint8{1}}}, func(backup.Record) error { return nil })
	}
	if looks, err := s.Summarize(t.Context(), []int{0}); err != nil || len(looks[0].Unreachable) > 0 {
		t.Fatalf("%+v, %v", looks, err)
	}
	if err := read(); err != nil {
		t.Error(err)
	}
	s.markUnreachable("n1")
	before.Store([]string{"n1"})
	if err := read(); !errors.Is(err, repository.ErrAgain) || !strings.Contains(err.Error(), "n1 has merged") {
		t.Errorf("reading from n2, which has not merged the partition: %v", err)
	}
	if looks, err := s.Summarize(t.Context(), []int{0}); err != nil || !slices.Equal(looks[0].Unreachable, []string{"n1"}) {
		t.Errorf("%+v, %v", looks, err)
	}
	if err := read(); err != nil {
		t.Error(err)
	}
}

// newRecordServer starts a fake replica of one partition, which has one record of 1 MiB in each Merkle leaf.
// The argument broken is the number of initial responses that are cut short.
func newRecordServer(t *testing.T, records, broken int) *httptest.Server {
	t.Helper()
	space, value := backup.Space(1), bytes.Repeat([]byte("x"), 1<<20)
	byLeaf := make(map[uint8]kv.Key)
	for i := 0; len(byLeaf) < records; i++ {
		if key := (kv.Key{Bucket: "b", Name: strconv.Itoa(i)}); space.Partition(key) == 0 && int(key.Leaf()) < records {
			byLeaf[key.Leaf()] = key
		}
	}
	var left atomic.Int64
	left.Store(int64(broken))
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if path, isCluster := strings.CutSuffix(r.URL.Path, "/cluster"); isCluster {
			_ = json.NewEncoder(w).Encode(twoNodeCluster(r.Host, cmp.Or(strings.TrimPrefix(path, "/node/"), "n1")))
			return
		}
		wants, err := schema.ParseWants(r.URL.Query().Get("partition"))
		switch {
		case err != nil:
			t.Error(err)
		case strings.HasSuffix(r.URL.Path, "/backup/look"):
			var empty merkle.Tree
			look := schema.PartitionTree{Tree: merkle.AppendTree(nil, &empty), EarlierOwners: []string{}}
			_ = json.NewEncoder(w).Encode(schema.BackupTrees{HashVersion: merkle.HashVersion, Partitions: []schema.PartitionTree{look}})
		default:
			leaves := wants[0].Leaves
			if r.URL.Query().Has("after") { // the first leaf has no further record
				leaves = leaves[1:]
			}
			for _, leaf := range leaves {
				sent := backup.AppendSent(nil, byLeaf[leaf], 1, value)
				if left.Add(-1) >= 0 {
					sent = sent[:len(sent)/2]
				}
				if _, err := w.Write(sent); err != nil || len(sent) < len(value) {
					return
				}
			}
		}
	}))
	t.Cleanup(server.Close)
	return server
}

// twoNodeCluster returns the state of a cluster of n1 and n2, both at the same address, as the named node
// reports it.
func twoNodeCluster(address, reported string) schema.Cluster {
	c := schema.Cluster{Node: reported, ID: "c", Layout: &schema.Layout{Partitions: [][]string{{"n1", "n2"}}}}
	for _, name := range []string{"n1", "n2"} {
		c.Nodes = append(c.Nodes, schema.Node{Name: name, Member: true, Alive: true, ClientAddr: address, AdminAddr: address})
	}
	return c
}

func wantLeaves(n int) []backup.Want {
	w := backup.Want{}
	for leaf := range n {
		w.Leaves = append(w.Leaves, uint8(leaf))
	}
	return []backup.Want{w}
}

// Read's callback may be slow, so no HTTP response may stay open while it runs. Each record must be delivered
// exactly once.
func TestReadClosesResponseBeforeCallback(t *testing.T) {
	const records = 40
	server := newRecordServer(t, records, 0)
	var open atomic.Int64
	s := newTestCluster([]string{"n1"}, server.URL, "n1")
	s.testNetwork().client.Transport = countingTransport{&open}
	s.mergedBy[0] = "n1"
	got := make(map[kv.Key]int)
	err := s.Read(t.Context(), wantLeaves(records), func(r backup.Record) error {
		if n := open.Load(); n != 0 {
			t.Errorf("%d responses are open during the callback", n)
		}
		if got[r.Key]++; len(r.Raw) != 1<<20 {
			t.Errorf("%v has %d bytes", r.Key, len(r.Raw))
		}
		return nil
	})
	for key, times := range got {
		if times != 1 {
			t.Errorf("%v came %d times", key, times)
		}
	}
	if err != nil || len(got) != records {
		t.Errorf("%d records of %d, %v", len(got), records, err)
	}
}

// countingTransport counts the response bodies that are open.
type countingTransport struct{ open *atomic.Int64 }

func (c countingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := http.DefaultTransport.RoundTrip(r)
	if err == nil {
		c.open.Add(1)
		response.Body = &countedBody{ReadCloser: response.Body, open: c.open}
	}
	return response, err
}

type countedBody struct {
	io.ReadCloser

	open *atomic.Int64
	once sync.Once
}

func (b *countedBody) Close() error {
	b.once.Do(func() { b.open.Add(-1) })
	return b.ReadCloser.Close()
}

// After the callback has failed, Read must not call it again, and must return the callback's error unchanged.
func TestReadReturnsFirstCallbackError(t *testing.T) {
	server := newRecordServer(t, 4, 0)
	s := newTestCluster([]string{"n1"}, server.URL, "n1")
	s.mergedBy[0] = "n1"
	full, calls := errors.New("no space left on device"), 0
	err := s.Read(t.Context(), wantLeaves(4), func(backup.Record) error {
		if calls++; calls == 2 {
			return full
		}
		return nil
	})
	if err != full || calls != 2 { //nolint:errorlint // the error must not be wrapped
		t.Errorf("%v after %d records", err, calls)
	}
}

// A replica whose response was cut short must be used again if it still responds.
func TestBrokenConnection(t *testing.T) {
	server := newRecordServer(t, 4, 1)
	s := newTestCluster([]string{"n1", "n2"}, server.URL, "n1", "n2")
	s.cluster = twoNodeCluster(server.Listener.Addr().String(), "n1")
	s.testNetwork().fetchState = func(known schema.Cluster) (schema.Cluster, error) { return known, nil }
	for try := range 2 {
		looks, err := s.Summarize(t.Context(), []int{0})
		if err != nil || len(looks[0].Unreachable) > 0 || s.mergedBy[0] != "n1" {
			t.Fatalf("missed nodes %v, merged by %s, error %v", looks[0].Unreachable, s.mergedBy[0], err)
		}
		err = s.Read(t.Context(), wantLeaves(4), func(backup.Record) error { return nil })
		if again := errors.Is(err, repository.ErrAgain); again != (try == 0) || !again && err != nil {
			t.Errorf("read %d: %v", try, err)
		}
	}
}

// If nodes fail more often than a whole response takes, a backup makes progress only through the records that
// arrived before each failure.
func TestReadKeepsRecordsOfBrokenResponse(t *testing.T) {
	first, second := kv.Key{Bucket: "b", Name: "first"}, kv.Key{Bucket: "b", Name: "second"}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		sent := backup.AppendSent(backup.AppendSent(nil, first, 1, []byte("whole")), second, 1, []byte("cut short"))
		_, _ = w.Write(sent[:len(sent)-1])
	}))
	defer server.Close()
	s := newTestCluster([]string{"n1"}, server.URL, "n1")
	s.mergedBy[0] = "n1"
	var got []kv.Key
	err := s.Read(t.Context(), wantLeaves(merkle.Leaves), func(r backup.Record) error { got = append(got, r.Key); return nil })
	if !errors.Is(err, repository.ErrAgain) || !slices.Equal(got, []kv.Key{first}) {
		t.Errorf("got %v and the error %v, want only %v and a retry", got, err, first)
	}
}

// The partitions of a failed node pass to the next replica. They need new snapshots, which must not keep the backup
// from reading that replica's own partitions.
func TestFailedNodeDoesNotBlockOtherPartitions(t *testing.T) {
	var requested atomic.Value
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		requested.Store(r.URL.Query().Get("partition"))
	}))
	defer server.Close()
	s := newTestCluster(nil, server.URL, "n1", "n2")
	s.cluster.Layout.Partitions = [][]string{{"n1", "n2"}, {"n2", "n1"}}
	s.mergedBy = map[int]string{0: "n1", 1: "n2"}
	s.markUnreachable("n1")
	wants := []backup.Want{{Partition: 0, Leaves: []uint8{1}}, {Partition: 1, Leaves: []uint8{1}}}
	err := s.Read(t.Context(), wants, func(backup.Record) error { return nil })
	if !errors.Is(err, repository.ErrAgain) || requested.Load() != schema.FormatWants(wants[1:]) {
		t.Errorf("requested %v and got the error %v, want only partition 1 and a retry", requested.Load(), err)
	}
}

// However often members restart during a backup, it must return to the first replica of a partition. It moves on
// only if that replica keeps failing to send the records.
func TestBackupReturnsToRestartedReplica(t *testing.T) {
	server := newRecordServer(t, 1, maxFailedReads)
	s := newTestCluster([]string{"n1", "n2"}, server.URL, "n1", "n2")
	s.cluster = twoNodeCluster(server.Listener.Addr().String(), "n1")
	s.testNetwork().fetchState = func(known schema.Cluster) (schema.Cluster, error) { return known, nil }
	expectSource := func(want string) {
		t.Helper()
		if _, err := s.Summarize(t.Context(), []int{0}); err != nil || s.mergedBy[0] != want {
			t.Fatalf("merged by %s, want %s; error %v", s.mergedBy[0], want, err)
		}
	}
	for range 10 * maxFailedReads {
		s.markUnreachable("n1")
		expectSource("n1")
	}
	for range maxFailedReads {
		expectSource("n1")
		if err := s.Read(t.Context(), wantLeaves(1), func(backup.Record) error { return nil }); !errors.Is(err, repository.ErrAgain) {
			t.Fatalf("a response that was cut short gave the error %v", err)
		}
	}
	expectSource("n2")
}

// A snapshot that may lack acknowledged writes is accepted only once the other replicas have stayed down for a while.
func TestBackupWaitsForRestartingReplicas(t *testing.T) {
	all := []string{"n1", "n2", "n3", "n4"}
	for _, snapshot := range []schema.PartitionTree{{Unsettled: true, NoQuorum: true, Unreachable: all[:2]}, {EarlierOwners: all[:3]}} {
		synctest.Test(t, func(t *testing.T) {
			s := newTestCluster(all, "", all...)
			down := make([]Member, 0, 3)
			for _, name := range all[:3] {
				s.markUnreachable(name)
				down = append(down, Member{Name: name, Err: io.EOF})
			}
			if err := s.checkSettled([]schema.PartitionTree{snapshot}); !IsRetryable(err) {
				t.Errorf("%+v: got %v immediately after the failure, want a retry", snapshot, err)
			}
			<-time.After(restartGrace)
			s.setCluster(s.cluster, down)
			if err := s.checkSettled([]schema.PartitionTree{snapshot}); err != nil {
				t.Errorf("%+v: %v", snapshot, err)
			}
		})
	}
}

// slowTransport returns responses whose empty body ends only after a delay.
type slowTransport struct {
	ctx   context.Context //nolint:containedctx // the request's context
	delay time.Duration
}

func (l slowTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(slowTransport{r.Context(), l.delay}), Request: r}, nil
}

func (l slowTransport) Read([]byte) (int, error) {
	select {
	case <-time.After(l.delay):
		return 0, io.EOF
	case <-l.ctx.Done():
		return 0, l.ctx.Err()
	}
}

// A node that pauses its backup traffic to serve clients must not be treated as dead.
func TestReadToleratesThrottledNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestCluster([]string{"n1"}, "http://n1:1", "n1")
		s.testNetwork().client.Transport = slowTransport{delay: time.Minute}
		s.mergedBy[0] = "n1"
		if err := s.Read(t.Context(), []backup.Want{{Leaves: []uint8{1}}}, func(backup.Record) error { return nil }); err != nil {
			t.Error(err)
		}
	})
}

// hungDiskTransport fakes two nodes. The disk of n1 hangs, so n1 describes itself as healthy, but never returns a Merkle tree.
type hungDiskTransport struct{}

func (hungDiskTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	w, name := httptest.NewRecorder(), r.URL.Hostname()
	var body any
	switch {
	case r.URL.Path == "/cluster":
		body = schema.Cluster{Node: name, Nodes: []schema.Node{{Name: name, Store: "ok"}}}
	case name == "n1":
		<-r.Context().Done()
		return nil, r.Context().Err()
	default:
		look := schema.PartitionTree{Tree: merkle.AppendTree(nil, new(merkle.Tree)), EarlierOwners: []string{"n1"}}
		body = schema.BackupTrees{HashVersion: merkle.HashVersion, Partitions: []schema.PartitionTree{look}}
	}
	err := json.NewEncoder(w).Encode(body)
	return w.Result(), err
}

// A backup must bypass a replica whose disk hangs, and return to it once it has restarted.
func TestBackupBypassesHungDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestCluster([]string{"n1", "n2"}, "")
		s.testNetwork().client.Transport = hungDiskTransport{}
		members := []Member{{Name: "n1", URL: "http://n1:1", Self: schema.Node{Store: "ok"}}, {Name: "n2", URL: "http://n2:1"}}
		s.setCluster(s.cluster, members)
		looks, err := s.Summarize(t.Context(), []int{0})
		if err != nil || !slices.Equal(looks[0].Unreachable, []string{"n1"}) {
			t.Fatalf("missed nodes %v, error %v; want only n1", looks[0].Unreachable, err)
		}
		for restarts, want := range []string{"n2", "n1"} {
			members[0].Self.Incarnation = uint64(restarts)
			s.setCluster(s.cluster, members)
			if o, _ := s.firstReachableOwner(0); o.Name != want {
				t.Errorf("after %d restarts of n1, the backup uses %s, want %s", restarts, o.Name, want)
			}
		}
	})
}

// The fake node marks its first snapshot as possibly inconsistent, and its second as consistent. The backup
// must retry to get the second. If a majority of the replicas is down, a retry cannot help, so the backup
// must accept the first.
func TestBackupRetriesUnsettledSnapshot(t *testing.T) {
	for name, c := range map[string]struct {
		first   schema.PartitionTree
		retried bool
	}{
		"another node is the home":    {schema.PartitionTree{}, true},
		"the node is cut off":         {schema.PartitionTree{NoQuorum: true, Unreachable: []string{"n2", "n3"}}, true},
		"the other replicas are down": {schema.PartitionTree{NoQuorum: true, Unreachable: []string{"n3", "n4"}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			var taken, released atomic.Uint64
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/backup/release" {
					released.Add(1)
				}
				if r.URL.Path != "/backup/look" {
					_, _ = w.Write([]byte("{}"))
					return
				}
				look := c.first
				if look.Unsettled = taken.Add(1) == 1; !look.Unsettled {
					look = schema.PartitionTree{}
				}
				look.Snapshot, look.Tree = taken.Load(), merkle.AppendTree(nil, new(merkle.Tree))
				_ = json.NewEncoder(w).Encode(schema.BackupTrees{HashVersion: merkle.HashVersion, Partitions: []schema.PartitionTree{look}})
			}))
			defer server.Close()
			s := newTestCluster([]string{"n1", "n2", "n3"}, server.URL, "n1", "n2")
			looks, release, err := s.Snapshot(t.Context(), []int{0})
			if err != nil {
				t.Fatal(err)
			}
			release()
			if (looks[0].Snapshot == 2) != c.retried || (looks[0].Gap() == "") != c.retried || released.Load() != taken.Load() {
				t.Errorf("snapshot %d is read, %d of %d are released, and the gap is %q",
					looks[0].Snapshot, released.Load(), taken.Load(), looks[0].Gap())
			}
		})
	}
}

// Which replicas hold a partition's data depends on the cluster's and the buckets' n.
func TestReplicasFollowReplicationFactors(t *testing.T) {
	all := []string{"n1", "n2", "n3", "n4", "n5"}
	s := newTestCluster(all, "", all...)
	s.unwritable = map[string]schema.Node{"n1": {}, "n2": {}, "n3": {}}
	for n, want := range map[int]string{1: "n1", 3: "n1", 5: "n4"} {
		s.cluster.Layout.Copies.Wanted = n
		if o, _ := s.firstReachableOwner(0); o.Name != want {
			t.Errorf("with n=%d and three unwritable disks, the backup uses %s, want %s", n, o.Name, want)
		}
	}
	s.cluster.Layout.Copies.Wanted = 3
	s.markUnreachable("n1")
	snapshots := []schema.PartitionTree{{EarlierOwners: all[:1]}}
	if err := s.checkSettled(snapshots); err != nil {
		t.Errorf("the second of three replicas is refused: %v", err)
	}
	s.buckets = []json.RawMessage{[]byte(`{"bucket":"single","n":1}`)}
	if err := s.checkSettled(snapshots); !IsRetryable(err) {
		t.Errorf("got %v, want a wait for the only replica of a bucket", err)
	}
}
