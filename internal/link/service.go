package link

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Store is this node's disk.
type Store interface {
	// EnableWatch makes the store number its changes. Sequence returns the number up to which all are readable.
	EnableWatch() error
	Sequence() kv.Moment
	// Floor returns the sequence number that stands for the records from before EnableWatch.
	Floor() kv.Moment
	// ReadLog returns the bucket's changes after since without waiting. complete is false if the log lacks some.
	ReadLog(ctx context.Context, bucket string, since kv.Moment) (changes []kv.News, until kv.Moment, complete bool)
	// NewScanner returns a function that finds the bucket's changes up to the current sequence number.
	NewScanner(bucket string) Scanner
	Get(slot kv.Slot) (kv.Record, error)
	// Sync returns once all readable records are on disk.
	Sync(ctx context.Context) error

	GetMeta(name string) ([]byte, error)
	ScanMeta(prefix string, fn func(name string, value []byte) error) error
	// UpdateMeta replaces a metadata entry, or deletes it if fn returns nil. It syncs the entry and all earlier changes.
	UpdateMeta(ctx context.Context, name string, fn func(old []byte) ([]byte, error)) error
}

// A Scanner passes the offers for a partition's records that have changed after since to fn, page by page. It holds no
// snapshot while fn runs. It fails if it has skipped a damaged record.
type Scanner func(partition uint16, since kv.Moment, fn func(page []Offer) error) error

// Replica is this node's replica, which checks fences and reap numbers.
type Replica interface {
	Fetch(req message.FetchRequest) (message.FetchReply, error)
	StoredReapNumber(partition uint16) uint64
	MergeParcels(ctx context.Context, fence uint64, parcels []kv.Parcel,
		values func(context.Context, kv.Key, kv.Version) ([]byte, error)) []error
}

// Members calls the nodes of this cluster.
type Members interface {
	// CallLinkMember runs [Service.ServeMember] on another node.
	CallLinkMember(ctx context.Context, to kv.NodeID, req *MemberRequest) (MemberReply, error)
	// FetchLinkNumbers runs [Service.ListNumbers] on another node.
	FetchLinkNumbers(ctx context.Context, from kv.NodeID) (NumberList, error)
	// Value reads a large value from any node, including this one.
	Value(ctx context.Context, from kv.NodeID, req message.ValueRequest) ([]byte, error)
	Connected(id kv.NodeID) bool
	RoundTrip(id kv.NodeID) time.Duration
}

// Config holds the dependencies of a [Service]. Its functions must not block.
type Config struct {
	Self      kv.NodeID
	Store     Store
	Replica   Replica
	Members   Members
	Transport Transport
	Clock     *kv.Clock
	Log       *zap.Logger
	Budget    *budget.Budget // paces the scans; may be nil
	DefaultN  int

	Buckets     func() bucket.Table
	Changed     <-chan struct{} // signaled after each change of the bucket table
	View        func() ring.View
	ListMembers func() []kv.NodeID // without removed nodes
	IsAlive     func(kv.NodeID) bool
	IsReady     func() bool // whether the members have ruled out a rollback of this node's disk
	UnsealToken func(bucket.Link) (string, error)
	Addresses   func() []string // of this cluster's nodes, members first; may be nil
	// ChangeBuckets changes this node's bucket table, which then spreads to the other nodes. It waits for the disk.
	ChangeBuckets func(change func(bucket.Table) (bucket.Table, error)) error
	// StoreHint notes that a replica has missed one of this node's records.
	StoreHint func(target kv.NodeID, partition uint16, key kv.Key)
	// Incarnation returns a number that changes when this node restarts, or detects lost or damaged data.
	Incarnation func() uint64
	// CheckLoss returns an error while a loss of this node's data keeps it from counting toward a bucket's majority reads.
	CheckLoss func(bucket string) error
	// MeasureStranded reports whether this node has fallback records that no replica may be sending, and their age if it is known.
	// It may read the disk.
	MeasureStranded func(bucket string) (age time.Duration, isStranded bool)
	// Random is called only by [Service.Run].
	Random func() uint64
	// OnResume lets the simulation order batches that have waited for the same timestamp. It may block, and may be nil.
	OnResume func(place uint64)
}

// Service runs one node's part of all links: a sender for each link, the receiver of the peers' requests, and the replica's
// side of both. It is safe for concurrent use.
type Service struct {
	cfg     Config
	senders atomic.Pointer[[]*sender] // sorted by bucket and link; only Run replaces the slice
	numbers numberStore
	staged  stagedValues
	calls   callPool

	clockWaits atomic.Uint64 // numbers the waiting batches for OnResume

	mayHaveState bool // whether Run has seen a link, whose metadata it must delete after the removal
}

// NewService returns a service that sends nothing until Run is called.
func NewService(cfg Config) *Service {
	cfg.Replica = limitMerges(cfg.Replica)
	s := &Service{cfg: cfg, numbers: numberStore{disk: cfg.Store, synced: make(map[bucket.LinkID]numbers)}}
	s.senders.Store(new([]*sender))
	return s
}

// Run keeps a sender running for each active link until ctx is done. Without links it only waits for the table to change.
func (s *Service) Run(ctx context.Context) {
	defer s.calls.close()
	s.calls.open(ctx)
	for ctx.Err() == nil {
		var retry <-chan time.Time
		if !s.updateSenders(ctx) {
			retry = time.After(passInterval)
		}
		select {
		case <-s.cfg.Changed:
		case <-retry:
		case <-ctx.Done():
		}
	}
	for _, l := range *s.senders.Load() {
		l.stop()
	}
}

// updateSenders makes the senders match the bucket table, and reports whether it has succeeded.
func (s *Service) updateSenders(ctx context.Context) (ok bool) {
	table, old := s.cfg.Buckets(), *s.senders.Load()
	if len(table.Linked()) == 0 && !s.mayHaveState {
		return true
	}
	s.mayHaveState = true
	// The random delay keeps the timers of different nodes apart.
	if deadline.Sleep(ctx, s.drawDelay()) != nil || !s.cfg.IsReady() {
		return false
	}
	table, ok = s.cfg.Buckets(), true
	for _, l := range old {
		if e, _ := table.Get(l.bucket); !slices.ContainsFunc(e.Links(), l.serves) {
			l.stop()
		}
	}
	var next []*sender
	for _, name := range table.Linked() {
		e, _ := table.Get(name)
		for _, link := range e.Links() {
			l, err := s.ensureSender(ctx, name, link)
			if ok = background.Metadata.ReportFor(s.cfg.Log, link.ID, err) == nil && ok; l != nil {
				next = append(next, l)
			}
		}
	}
	s.senders.Store(&next)
	return ok && s.dropUnusedState(ctx) == nil
}

func (s *Service) drawDelay() time.Duration {
	return time.Duration(s.cfg.Random() % uint64(passInterval))
}

// ensureSender returns the running sender of a link, or nil if the link is not active.
func (s *Service) ensureSender(ctx context.Context, name string, link bucket.Link) (*sender, error) {
	if l := s.findSender(name, link); l != nil || link.State != bucket.LinkActive {
		return l, nil
	}
	l, err := openSender(ctx, s, name, link)
	if err != nil {
		return nil, err
	}
	running, cancel := context.WithCancel(ctx)
	var loops sync.WaitGroup
	l.stop = func() { cancel(); loops.Wait() }
	for _, loop := range []func(context.Context){l.sendHeartbeats, l.followLog, l.scanOwnBacklog, l.scanDeferredBacklog} {
		delay := s.drawDelay()
		loops.Go(func() {
			if deadline.Sleep(running, delay) == nil {
				loop(running)
			}
		})
	}
	return l, nil
}

func (s *Service) findSender(name string, link bucket.Link) *sender {
	for _, l := range *s.senders.Load() {
		if l.bucket == name && l.serves(link) {
			return l
		}
	}
	return nil
}

var errStarting = &kv.Error{Code: kv.CodeNotReady, Message: "the node is starting, or has just learned of the link: try again"}

// findActive returns the sender of the link that a request names. A delayed request of a removed link could otherwise bring
// back data that was garbage-collected before the clusters were linked again.
func (s *Service) findActive(name string, id bucket.LinkID) (*sender, error) {
	e, _ := s.cfg.Buckets().Get(name)
	link, _ := e.FindLink(id) // rule link-id
	l := s.findSender(name, link)
	switch {
	case link.State != bucket.LinkActive && link.State != bucket.LinkAdding:
		return nil, &kv.Error{Code: kv.CodeNoAccess, Message: "the bucket has no such link: compare starling link status in both clusters"}
	case l == nil || !s.cfg.IsReady():
		return nil, errStarting
	}
	return l, nil
}

// metaPrefix begins the names of the metadata entries of links. It is part of the disk format.
const metaPrefix = "link/"

// listLinks returns the links in all states. One that is still being added here may be active on other nodes.
func (s *Service) listLinks() (ids []bucket.LinkID) {
	table := s.cfg.Buckets()
	for _, name := range table.Linked() {
		e, _ := table.Get(name)
		for _, link := range e.Links() {
			ids = append(ids, link.ID)
		}
	}
	return ids
}

// dropUnusedState deletes the positions and heartbeat numbers of removed links.
func (s *Service) dropUnusedState(ctx context.Context) error {
	var names []string
	err := s.cfg.Store.ScanMeta(metaPrefix, func(name string, _ []byte) error {
		names = append(names, name)
		return nil
	})
	links := s.listLinks() // after the scan, which may have found the copied numbers of a new link
	s.numbers.pruneCache(links)
	unused := slices.DeleteFunc(names, func(name string) bool {
		return slices.ContainsFunc(links, func(id bucket.LinkID) bool { return strings.HasPrefix(name, nameEntry(id, "")) })
	})
	for i := 0; i < len(unused) && err == nil; i++ {
		err = s.cfg.Store.UpdateMeta(ctx, unused[i], func([]byte) ([]byte, error) { return nil, nil })
	}
	return err
}

// ReleasedPosition returns the lowest released position of a bucket's links, or 0 if it has none.
func (s *Service) ReleasedPosition(name string, partition uint16) (lowest kv.Moment) {
	e, _ := s.cfg.Buckets().Get(name)
	for i, link := range e.Links() {
		l := s.findSender(name, link)
		if l == nil {
			return 0
		}
		if released := l.readReleased(partition); i == 0 || released < lowest {
			lowest = released
		}
	}
	return lowest
}

// Status describes this node's part in each active link.
func (s *Service) Status() (all []Status) {
	table := s.cfg.Buckets()
	for _, name := range table.Linked() {
		e, _ := table.Get(name)
		for _, link := range e.Links() {
			status := Status{Obstacle: ObstacleStarting, Reason: errStarting.Message}
			if l := s.findSender(name, link); l != nil {
				status = l.readStatus()
				status.Assigned, status.Uncopied = l.measureCopy()
			}
			if status.Bucket, status.Peer, status.Link = name, link.Peer, uint64(link.ID); link.State == bucket.LinkActive {
				all = append(all, status)
			}
		}
	}
	return all
}
