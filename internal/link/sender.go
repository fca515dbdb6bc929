package link

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// sender is one node's end of one link. Its goroutines are sendHeartbeats, followLog and two scanners. A resync replaces it.
type sender struct {
	service *Service
	cfg     *Config
	bucket  string
	link    bucket.Link // as of the start; the addresses and the token may have changed since
	stop    func()
	opened  kv.Moment     // the change log is followed from here on
	large   chan struct{} // held while a large record is in memory
	turns   turns

	// Only sendHeartbeats uses these fields.
	confirmed uint64 // the latest heartbeat number that the peer has stored
	inherited uint64 // the highest number issued before this node (re)connected, which a clone could send too
	next      mark   // the heartbeat to send, until it is confirmed
	nonce     uint64
	saved     []kv.Moment
	savedAt   time.Time

	mu           sync.Mutex
	positions    positions
	releaser     releaser
	lastBeat     time.Time
	lastHeard    time.Time // when a heartbeat of the peer last reached this cluster
	beatFailure  error
	saveFailure  error
	ahead        time.Duration // how far this cluster's clock is at least ahead of the peer's
	oldAddresses []string      // those that the peer reported to release 0.6, until the bucket table has the current ones
	preferred    string        // the address that is tried first
	callTimes    map[Method]time.Duration
	deliveryTime time.Duration // moving average
	requestLimit requestLimit
	pace         pace
	counts       Counts
}

// The names of a link's metadata entries, and their format.
const (
	entryPositions = "positions"
	entryNumbers   = "numbers"
	entryVersion   = 1
)

func nameEntry(id bucket.LinkID, entry string) string { return metaPrefix + id.String() + "/" + entry }

func openSender(ctx context.Context, s *Service, name string, link bucket.Link) (*sender, error) {
	l := &sender{
		service: s, cfg: &s.cfg, bucket: name, link: link, large: make(chan struct{}, 1), callTimes: make(map[Method]time.Duration),
		releaser: releaser{reports: make(map[kv.NodeID]report)}, nonce: s.cfg.Random(),
		turns: turns{members: make(map[kv.NodeID]memberTurn)},
	}
	if err := s.cfg.Store.EnableWatch(); err != nil {
		return nil, err
	}
	_, l.opened, _ = s.cfg.Store.ReadLog(ctx, name, 0)
	numbersErr := s.numbers.fillCache(ctx, link.ID)
	stored, err := s.cfg.Store.GetMeta(nameEntry(l.link.ID, entryPositions))
	if err := cmp.Or(numbersErr, err); err != nil {
		return nil, err
	}
	rd := wire.NewReader(stored)
	rd.Version(entryVersion)
	resyncs, partitions := rd.Uvarint(), s.cfg.View().Partitions()
	l.oldAddresses, l.positions = readAddresses(rd), readPositions(rd)
	if rd.Err() != nil || len(l.positions.partitions) != partitions { // starting over is always safe
		l.positions.partitions = slices.Repeat([]partitionState{{own: position{at: time.Now()}, isBehind: true}}, partitions)
	}
	if resyncs != link.Resyncs {
		for i := range l.positions.partitions {
			l.positions.partitions[i].own.sequence = 0 // the time stays, because unsent changes are as old as before
		}
	}
	return l, nil
}

// idleSaveInterval is how often unchanged positions are stored, so that their times stay current.
const idleSaveInterval = 30 * time.Second

// savePositions stores the positions, and then passes them on to garbage collection. The write syncs all earlier changes, and a
// restart continues with higher sequence numbers, so a position never covers a change that it has not seen.
func (l *sender) savePositions(ctx context.Context) {
	l.mu.Lock()
	current := l.positions.listSequences()
	encoded := l.positions.appendTo(wire.AppendList(binary.AppendUvarint([]byte{entryVersion}, l.link.Resyncs), l.oldAddresses, appendText))
	l.mu.Unlock()
	var err error
	if !slices.Equal(current, l.saved) || time.Since(l.savedAt) > idleSaveInterval {
		err = l.cfg.Store.UpdateMeta(ctx, nameEntry(l.link.ID, entryPositions), func([]byte) ([]byte, error) { return encoded, nil })
		if err == nil {
			l.saved, l.savedAt = current, time.Now()
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.saveFailure = err
	l.releaser.releasePositions(l.saved, time.Now())
}

func (l *sender) readReleased(partition uint16) kv.Moment {
	l.mu.Lock()
	defer l.mu.Unlock()
	if int(partition) >= len(l.releaser.released) {
		return 0
	}
	return l.releaser.released[partition]
}

func (l *sender) serves(link bucket.Link) bool {
	return link.ID == l.link.ID && link.Resyncs == l.link.Resyncs && link.State == bucket.LinkActive
}

func (l *sender) readEntry() bucket.Entry {
	e, _ := l.cfg.Buckets().Get(l.bucket)
	return e
}

// newFilter returns the filter of a receiver whose clock is behind this node's by the given amount.
func (l *sender) newFilter(behind time.Duration) filter {
	return filter{bucket: l.bucket, types: l.link.Types, now: l.cfg.Clock.Time().Add(-behind)}
}

// Limits on the head start of a partition's first sender, after which the other replicas consult it.
const minHeadStart, maxHeadStart = 400 * time.Millisecond, 5 * time.Second

// readDelays returns how far this cluster's clock is ahead of the peer's, and the head start of a partition's first sender.
func (l *sender) readDelays() (ahead, headStart time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(0, l.ahead), min(max(minHeadStart, passInterval+2*l.deliveryTime), maxHeadStart)
}

func (l *sender) updateCounts(update func(*Counts)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	update(&l.counts)
}

// obstacleError gives an error the name under which [Status] reports it. Other errors count as [ObstacleLocal].
type obstacleError struct {
	obstacle Obstacle
	reason   string
}

func (e *obstacleError) Error() string { return e.reason }

func findObstacle(err error) Obstacle {
	if e, ok := errors.AsType[*obstacleError](err); ok {
		return e.obstacle
	}
	return ObstacleLocal
}

func (l *sender) readStatus() Status {
	err, loss := l.checkHeartbeat(), l.cfg.CheckLoss(l.bucket)
	stranded, isStranded := l.cfg.MeasureStranded(l.bucket)
	l.mu.Lock()
	defer l.mu.Unlock()
	status := Status{Partitions: len(l.positions.partitions), Counts: l.counts, Address: l.preferred}
	status.Lag, _ = l.positions.measureLag(time.Now())
	status.Lag, status.IsConnected = max(status.Lag, stranded), err == nil
	err = cmp.Or(l.beatFailure, err, loss, l.saveFailure)
	for i := range l.positions.partitions {
		if p := &l.positions.partitions[i]; p.isBehind {
			status.Behind, err = status.Behind+1, cmp.Or(err, l.positions.findFailure(p))
		}
	}
	if err == nil && isStranded {
		err = &obstacleError{ObstacleStarting, "the node holds writes that it must first hand off to their replicas: start all nodes, and wait"}
	}
	if err != nil {
		status.Obstacle, status.Reason = findObstacle(err), err.Error()
	}
	return status
}

// measureCopy ignores the partitions that other nodes send first, because this node scans those last, and transfers little.
func (l *sender) measureCopy() (assigned, uncopied int) {
	view := l.cfg.View()
	for p := range l.positions.partitions { // the length never changes
		if !l.isFirstSender(view, ring.Partition(p)) {
			continue
		}
		assigned++
		l.mu.Lock()
		if s := &l.positions.partitions[p]; s.isBehind && s.own.sequence == 0 {
			uncopied++
		}
		l.mu.Unlock()
	}
	return assigned, uncopied
}
