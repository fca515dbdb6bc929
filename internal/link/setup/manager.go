package setup

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Membership is a node's knowledge of its cluster's layouts.
type Membership interface {
	View() ring.View
	// PendingView adds the proposed layout, and leaves out the nodes that are gone.
	PendingView() ring.View
	// ListGone returns the nodes that have left or were removed.
	ListGone() []kv.NodeID
	// HasMerged reports whether this node has merged its partitions from all present replicas, in the pending view with that digest.
	HasMerged(pendingView uint64) bool
}

// Cluster is a node's access to its own cluster.
type Cluster interface {
	Membership

	// Table returns this node's bucket table, as far as it is durable.
	Table() bucket.Table
	// ChangeTable changes this node's table durably.
	ChangeTable(change func(bucket.Table) (bucket.Table, error)) error
	// SyncTable exchanges the table with all other nodes, and returns the names of those that it could not reach.
	SyncTable(ctx context.Context) (unreached []string)
	// CallAll passes a request to [Manager.ServeNode] on every node, including this one. The replies are sorted by name.
	CallAll(ctx context.Context, timeout time.Duration, request []byte) []NodeReply
	// CheckReady returns an error if this node's state, or the release of any node, rules out a new link.
	CheckReady() error
	LinkStatus() []link.Status
	// ReadClock returns the hybrid time, from which this node's writes get their timestamps.
	ReadClock() time.Time
}

// NodeReply is one node's result in [Cluster.CallAll].
type NodeReply struct {
	ID   kv.NodeID
	Node string
	Body []byte
	Err  error
}

// Store is the access to this node's records and reap numbers.
type Store interface {
	// Sync returns once the writes that are queued have been committed.
	Sync(ctx context.Context) error
	// FindHighestNumber returns the highest reap number that any partition has used or reserved.
	FindHighestNumber() uint64
	// RaiseNumbers durably raises the reap number and the reservation of every partition to at least the given values.
	RaiseNumbers(ctx context.Context, number, reserved uint64) error
	// ListTargets returns the values of [kv.Slot.Target] under which the store may hold records.
	ListTargets() ([]kv.NodeID, error)
	// ScanAfter visits the records with the slot's target and partition that follow its key, or all if the key is zero.
	ScanAfter(slot kv.Slot, visit func(kv.Key, kv.Record) error) error
}

// Config holds the dependencies of a [Manager].
type Config struct {
	Cluster   Cluster
	Store     Store
	Losses    Losses
	Transport link.Transport
	// Endpoint returns this cluster's advertised addresses and its CA.
	Endpoint func() Endpoint
	Secrets  func() secret.Set
	DefaultN int
	Now      func() time.Time
	Random   func() uint64
	Log      *zap.Logger
}

// Manager performs one node's part in the administration of links. It is safe for concurrent use.
type Manager struct {
	cfg Config

	mu     sync.Mutex                   // serializes changes of checks
	checks atomic.Pointer[[]*dataCheck] // empty unless a link is being added

	lossStates    sync.Map      // caches the stored lossState of each bucket
	lossLock      chan struct{} // a semaphore, held while a lossState changes
	repairs       atomic.Uint64 // counts the calls of NoteRepair
	reviewedRound atomic.Pointer[mergeRound]
}

// NewManager returns a manager. The caller must run [Manager.Run].
func NewManager(cfg Config) *Manager { return &Manager{cfg: cfg, lossLock: make(chan struct{}, 1)} }

// CodeRefused is the error code of a valid request that the state of a cluster does not allow.
const CodeRefused kv.Code = "refused"

func newRefusal(format string, args ...any) error {
	return &kv.Error{Code: CodeRefused, Message: fmt.Sprintf(format, args...)}
}

func newBadRequest(format string, args ...any) error {
	return &kv.Error{Code: kv.CodeBadRequest, Message: fmt.Sprintf(format, args...)}
}

// DescribeError returns the message of an error without its code.
func DescribeError(err error) string {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return e.Message
	}
	return err.Error()
}

func encodeJSON(message any) []byte {
	b, _ := json.Marshal(message) //nolint:errchkjson // the messages hold only strings, numbers and lists
	return b
}

func (m *Manager) getEntry(name string) *bucket.Entry {
	e, _ := m.cfg.Cluster.Table().Get(name)
	return &e
}

// syncEverywhere fails unless this node has exchanged its table with all others.
func (m *Manager) syncEverywhere(ctx context.Context) error {
	if unreached := m.cfg.Cluster.SyncTable(ctx); len(unreached) > 0 {
		return newRefusal("cannot reach %s: start every node, and repeat the command", strings.Join(unreached, ", "))
	}
	return nil
}

// callAny tries the addresses in turn, until a node serves or refuses the call. It returns that node's address too.
func (m *Manager) callAny(ctx context.Context, addresses []string, call link.Call, timeout time.Duration) ([]byte, string, error) {
	failure := newRefusal("the link has no addresses: repeat starling link add")
	for _, call.Address = range addresses {
		attempt, cancel := context.WithTimeout(ctx, timeout)
		reply, err := m.cfg.Transport.Send(attempt, call)
		cancel()
		if e, ok := errors.AsType[*kv.Error](err); err == nil || (ok && e.Code != kv.CodeNotReady) {
			return reply, call.Address, err
		}
		failure = err
	}
	return nil, call.Address, failure
}
