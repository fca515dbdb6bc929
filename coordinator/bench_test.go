package coordinator

import (
	"context"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// stubCluster is a cluster that replies immediately and holds a single record on which all nodes agree. The
// benchmarks use it to measure the cost of the coordinator itself.
type stubCluster struct {
	view   ring.View
	mu     sync.Mutex
	record kv.Record
}

func (b *stubCluster) View() ring.View { return b.view }

func (b *stubCluster) Learn(ring.View) error { return nil }

func (b *stubCluster) Alive(kv.NodeID) bool { return true }

func (b *stubCluster) Connected(kv.NodeID) bool { return true }

func (b *stubCluster) Reachable(context.Context, kv.NodeID) error { return nil }

func (b *stubCluster) Store(_ context.Context, _ kv.NodeID, _ message.StoreRequest, done func(error)) {
	done(nil)
}

func (b *stubCluster) Fetch(_ context.Context, _ kv.NodeID, _ message.FetchRequest, done func(message.FetchReply, error)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	done(message.FetchReply{Record: b.record, InSync: true}, nil)
}

func (b *stubCluster) FetchAll(_ context.Context, _ kv.NodeID, reqs message.FetchRequests, done func(message.FetchReplies, error)) {
	done(make([]message.FetchReply, len(reqs)), nil)
}

func (b *stubCluster) Value(context.Context, kv.NodeID, message.ValueRequest) ([]byte, error) {
	return nil, nil
}

func (b *stubCluster) Forward(_ context.Context, _ kv.NodeID, _ message.ForwardRequest, done func(PutResult, error)) {
	done(PutResult{}, nil)
}

func (b *stubCluster) ForwardAll(ctx context.Context, to kv.NodeID, all []*message.ForwardRequest, done func(int, PutResult, error)) {
	forwardEach(ctx, b, to, all, done)
}

func (b *stubCluster) Exact(_ context.Context, _ kv.NodeID, _ message.ExactRequest, done func(message.FetchReply, error)) {
	done(message.FetchReply{}, nil)
}

func (b *stubCluster) Deposit(context.Context, kv.NodeID, message.DepositRequest) ([]byte, error) {
	return nil, message.ErrOutdated
}

func (b *stubCluster) Progress(_ context.Context, _ kv.NodeID, done func(uint64, error)) {
	done(0, nil)
}

func (b *stubCluster) MayHaveReceipts(kv.Slot) bool { return false }

func (b *stubCluster) HomesLearnedAt(string) time.Time { return time.Time{} }

func (b *stubCluster) IsInSync(kv.Slot) bool { return true }

func (b *stubCluster) Stalled() time.Duration { return 0 }

func (b *stubCluster) Item(kv.Slot) (kv.Record, bool) { return kv.Record{}, false }

func (b *stubCluster) Sum(kv.Slot, kv.ItemKind) uint64 { return 0 }

func (b *stubCluster) Names(context.Context, kv.NodeID, message.ListRequest) (message.ListReply, error) {
	return message.ListReply{}, nil
}

func (b *stubCluster) Run(_ context.Context, _ kv.NodeID, _ message.RunRequest, done func([]byte, error)) {
	done(nil, nil)
}

func (b *stubCluster) Assign(req message.AssignRequest) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	made, err := req.Decide(message.SlotState{Records: []kv.Record{b.record}, Session: 1, InSync: true})
	if err == nil {
		b.record = made[0].Record
	}
	req.Done(err)
	return nil
}

func (b *stubCluster) Read(kv.Slot) (kv.Record, uint64, error) { return b.record, 0, nil }

func (b *stubCluster) Raise(context.Context, uint16, uint64) error { return nil }

func (b *stubCluster) Kinds(kv.Slot, kv.HLC) ([]kv.ItemKind, bool) { return nil, true }

func (b *stubCluster) HomeEpoch(uint16) uint64 { return 0 }

func (b *stubCluster) RaiseHomeEpoch(context.Context, uint16, uint64) error { return nil }

func runBenchmark(b *testing.B, run func(ctx context.Context, c *Coordinator)) {
	b.Helper()
	members := []ring.Member{coordtest.Member(0), coordtest.Member(1), coordtest.Member(2), coordtest.Member(3), coordtest.Member(4)}
	world := &stubCluster{view: coordtest.View(b, coordtest.Layout(b, 1, nil, members...))}
	l := world.view.Active()[0]
	random := uint64(0)
	c := New(Config{
		Self: l.Owners(l.Partition(key.Hash()))[0], Cluster: world, Replicas: world, Local: world, Now: time.Now, Log: zap.NewNop(),
		Random: func() uint64 { random += 0x9e3779b97f4a7c15; return random }, Defaults: Defaults{N: 3, Timeout: time.Second},
	}, nil)
	defer c.Close()
	if _, err := c.Put(b.Context(), Put{Key: key, Value: []byte("value"), ContentType: "text/plain"}); err != nil {
		b.Fatal(err)
	}
	b.ReportAllocs()
	for b.Loop() {
		run(b.Context(), c)
	}
}

func BenchmarkGet(b *testing.B) {
	runBenchmark(b, func(ctx context.Context, c *Coordinator) {
		if _, err := (Sampler{c}).Get(ctx, Get{Key: key}); err != nil {
			b.Fatal(err)
		}
	})
}

func BenchmarkPut(b *testing.B) {
	value := make([]byte, 1<<10)
	runBenchmark(b, func(ctx context.Context, c *Coordinator) {
		if _, err := c.Put(ctx, Put{Key: key, Value: value, ContentType: "text/plain", Overwrite: true}); err != nil {
			b.Fatal(err)
		}
	})
}
