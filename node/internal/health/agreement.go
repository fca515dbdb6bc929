package health

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// methodSettings is the transport method with which two nodes exchange their shared settings, as JSON objects.
const methodSettings transport.Method = 131

const (
	settingsInterval      = time.Second
	settingsStartInterval = 25 * time.Millisecond // applies until the first comparison, for which readiness waits
	settingsTimeout       = time.Second
)

// AgreementNode is the node whose settings an [AgreementTracker] compares.
type AgreementNode interface {
	Network
	IsAdmitted() bool
	Buckets() bucket.Table
}

// AgreementTracker compares the node's shared settings with those of the members, and refuses the requests that a
// disagreement makes unsafe. Settings change only with a restart, so two processes need only one exchange.
type AgreementTracker struct {
	node AgreementNode
	log  *zap.Logger
	own  setting.Values

	compared atomic.Bool // whether the starting node has queried enough members
	refusals atomic.Pointer[setting.Refusals]

	mu    sync.Mutex
	peers map[kv.NodeID]peerSettings // includes members that are down, so that a restart does not shift the majority
}

type peerSettings struct {
	values setting.Values
	start  uint64 // the peer's number of starts when this node queried it, or 0 if the peer sent them unsolicited
}

// NewAgreementTracker returns a tracker for a node with the given shared settings.
func NewAgreementTracker(n AgreementNode, own setting.Values, log *zap.Logger) *AgreementTracker {
	a := &AgreementTracker{node: n, log: log, own: own, peers: make(map[kv.NodeID]peerSettings)}
	a.refusals.Store(new(setting.Refusals))
	return a
}

// Run keeps the refusals current until ctx is done. They also depend on the members and the buckets.
func (a *AgreementTracker) Run(ctx context.Context) {
	n := a.node
	var logged []string
	for wait := time.Duration(0); deadline.Sleep(ctx, wait) == nil; {
		isAdmitted := n.IsAdmitted() // if so, the exchange below finds connections to enough members
		wait = settingsStartInterval
		if n.Views().Current().Newest() == nil {
			continue
		}
		a.exchangeWithMembers(ctx)
		if knowsMajority := a.updateRefusals(); knowsMajority || isAdmitted || a.compared.Load() {
			a.compared.Store(true)
			wait = settingsInterval
		}
		reasons := a.refusals.Load().List()
		if len(reasons) > 0 && !slices.Equal(reasons, logged) {
			a.log.Error("refusing some requests: give all nodes the same settings", zap.Strings("why", reasons), doctor.SettingsDiffer.Field())
		}
		logged = reasons
	}
}

// exchangeWithMembers exchanges settings with each reachable member that has started since it was last queried.
func (a *AgreementTracker) exchangeWithMembers(ctx context.Context) {
	n := a.node
	view := n.PendingLayouts().PendingView()
	var calls errgroup.Group
	calls.SetLimit(maxConcurrentDials)
	for _, p := range n.Gossip().Peers() {
		a.mu.Lock()
		known, ok := a.peers[p.ID]
		a.mu.Unlock()
		isCurrent, isReachable := ok && known.start == p.Start, p.State == membership.Alive || n.Transport().Connected(p.ID)
		if _, isMember := view.Member(p.ID); isMember && !isCurrent && p.ID != n.ID() && isReachable {
			calls.Go(func() error { return a.exchangeWith(ctx, p) })
		}
	}
	_ = calls.Wait() // the next round repeats a failed exchange
}

func (a *AgreementTracker) exchangeWith(ctx context.Context, p membership.Peer) error {
	n := a.node
	ctx, cancel := n.WithTimeoutFor(ctx, p.ID, settingsTimeout)
	defer cancel()
	reply, err := n.Transport().Call(ctx, p.ID, methodSettings, EncodeSettings(a.own))
	if err != nil {
		return err
	}
	var values setting.Values
	if err := json.Unmarshal(reply, &values); err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.peers[p.ID] = peerSettings{values, p.Start}
	return nil
}

// WrapHandler returns a transport handler that serves methodSettings, and passes all other requests to next.
func (a *AgreementTracker) WrapHandler(next transport.Handler) transport.Handler {
	return transport.HandlerFunc(func(ctx context.Context, req *transport.Request) {
		if req.Method != methodSettings {
			next.Handle(ctx, req)
			return
		}
		var values setting.Values
		if err := json.Unmarshal(req.Body, &values); err != nil {
			req.Refuse(err.Error())
			return
		}
		a.mu.Lock()
		a.peers[req.From.ID] = peerSettings{values, a.peers[req.From.ID].start}
		a.mu.Unlock()
		a.updateRefusals() // a node that has just lost its majority must stop serving before the sender begins
		req.Reply(EncodeSettings(a.own))
	})
}

// updateRefusals decides which requests to refuse, and reports whether most members have replied.
func (a *AgreementTracker) updateRefusals() (knowsMajority bool) {
	n := a.node
	a.mu.Lock()
	defer a.mu.Unlock()
	view := n.PendingLayouts().PendingView()
	a.peers[n.ID()] = peerSettings{values: a.own}
	maps.DeleteFunc(a.peers, func(id kv.NodeID, _ peerSettings) bool { _, isMember := view.Member(id); return !isMember })
	var voters []setting.Member
	for _, m := range slices.SortedFunc(slices.Values(view.Members()), func(x, y ring.Member) int { return cmp.Compare(x.ID, y.ID) }) {
		if !m.IsPlaceholder() && !n.PendingLayouts().IsGone(m.ID) {
			voters = append(voters, setting.Member{Name: m.Name, Values: a.peers[m.ID].values})
		}
	}
	refusals := setting.DecideRefusals(a.own, voters, n.Buckets())
	a.refusals.Store(&refusals)
	return 2*len(a.peers) > len(voters)
}

// HasCompared reports whether the starting node has queried enough members.
func (a *AgreementTracker) HasCompared() bool { return a.compared.Load() }

// ReportSettings returns the node's shared settings, and the reasons for which it refuses requests.
func (a *AgreementTracker) ReportSettings() schema.Settings {
	return schema.Settings{Shared: a.own, Refusals: a.refusals.Load().List()}
}

// EncodeSettings returns the JSON form in which nodes send and store settings.
func EncodeSettings(values setting.Values) []byte {
	encoded, _ := json.Marshal(values) //nolint:errchkjson // a map of strings can always be encoded
	return encoded
}

var errNotCompared = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "this node is starting, and has not reached enough members yet: " + replica.StartAdvice,
}

// CheckDatabase returns an error unless the node may use the data of a Redis database.
func (a *AgreementTracker) CheckDatabase(db int) error {
	if !a.compared.Load() {
		return errNotCompared
	}
	return newDisagreementError(a.refusals.Load().Databases[db])
}

// CheckDefaultN returns an error unless a request may take its replication factor from the node's default.
func (a *AgreementTracker) CheckDefaultN() error {
	return newDisagreementError(a.refusals.Load().DefaultN)
}

// newDisagreementError returns nil if the reason is empty.
func newDisagreementError(reason string) error {
	if reason == "" {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: reason + ": use another node until all have the same settings, and see starling doctor",
	}
}
