package recovery

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// TrackerConfig configures a [Tracker]. All fields are required except OSBoot.
type TrackerConfig struct {
	Self     kv.NodeID
	Metadata MetadataStore
	// Start identifies this run of the process. Start.Number must already be stored on disk.
	Start Start
	// OSBoot identifies the current boot of the operating system. If it is empty, every start is assumed to
	// follow a reboot.
	OSBoot string
	// View returns the ring layouts that requests currently use. PendingView returns the layouts that replica
	// repair uses, which include a proposed layout. Neither lists permanently removed nodes as members. Both
	// must be safe for concurrent use and must not block.
	View, PendingView func() ring.View
	// Now returns the wall-clock time. It must be safe for concurrent use.
	Now func() time.Time
}

// Tracker holds a node's durable state for detecting and repairing data loss. That state consists of the
// counters that reveal a disk rollback, for this node and for its peers, and of the partitions that this node
// has fetched again after a loss. A Tracker is safe for concurrent use.
//
// [Tracker.Registered], [Tracker.InSync] and [Tracker.IsSuspect] are called for every client read, so they
// never wait for the disk. A change becomes visible only after it is durable. The exception is a data loss,
// which is visible immediately so that reads stop trusting this node.
type Tracker struct {
	config TrackerConfig

	registered   atomic.Bool
	confirmed    atomic.Uint64 // number of the start for which an operator has vouched that the disk was not rolled back
	settled      atomic.Uint64 // hash of the ring layouts if each has a quorum that knows of this start; otherwise 0
	hasLostData  atomic.Bool   // true if the node has ever lost data
	suspectCount atomic.Int64  // len(suspects), readable without the lock
	unsynced     atomic.Bool   // the disk has a marker saying that unsynced writes may have been acknowledged
	wake         chan struct{}
	generation   Generation // generation of the data directory; changes only before the Tracker is shared

	// These count the calls of [Tracker.AwaitCheckpoint], and those for which a quorum has stored a later checkpoint.
	requestsMade, requestsMet atomic.Uint64

	mu          sync.RWMutex // never held across disk I/O or any other wait
	history     History
	quorumStart uint64 // number of a start that a quorum has acknowledged: see [Tracker.lastRegistered]
	lastLoss    dataLoss
	diskFault   dataLoss                 // the latest loss that can include synced writes
	catchup     map[uint16]catchup       // per partition, the replicas that this node has fetched from since it last lost data
	others      map[kv.NodeID]Position   // the latest start and checkpoint that each other node has announced
	generations map[kv.NodeID]Generation // the latest known data directory generation of each other node
	// greeted holds the highest generation that each node has shown in a handshake. Unlike generations, it is not on disk.
	greeted  map[kv.NodeID]Generation
	suspects map[leaf]struct{}
	damages  uint64    // number of times that a leaf has become suspect
	lossTime time.Time // see [Tracker.LastLossTime]
}

// leaf identifies a leaf of a partition's Merkle trees.
type leaf struct {
	partition uint16
	leaf      uint8
}

// Open loads the recovery state and stores the node's new start. It records a data loss if the operating
// system went down while acknowledged writes were unsynced. It fails if the metadata is unreadable, damaged,
// or cannot be written.
func Open(c TrackerConfig) (*Tracker, error) {
	tr := &Tracker{
		config: c, wake: make(chan struct{}, 1), lossTime: time.Now(),
		catchup: make(map[uint16]catchup), others: make(map[kv.NodeID]Position), generations: make(map[kv.NodeID]Generation),
		greeted:  make(map[kv.NodeID]Generation),
		suspects: make(map[leaf]struct{}),
	}
	for _, step := range []func() error{
		tr.loadDataLoss, tr.loadOthers, tr.loadGenerations, tr.loadCatchup, tr.loadGeneration, tr.loadQuorumStart,
		tr.checkUnsynced, tr.recordStart,
	} {
		if err := step(); err != nil {
			return nil, fmt.Errorf("load the recovery state: %w", err)
		}
	}
	return tr, nil
}

func (tr *Tracker) loadDataLoss() (err error) {
	tr.lastLoss, err = loadValue(tr.config.Metadata, keyDataLoss, decodeDataLoss)
	tr.hasLostData.Store(tr.lastLoss.epoch > 0)
	if tr.diskFault = tr.lastLoss; err == nil && tr.lastLoss.cause == CauseUnsynced {
		tr.diskFault, err = loadValue(tr.config.Metadata, keyDiskFault, decodeDataLoss)
	}
	return err
}

func (tr *Tracker) loadQuorumStart() error {
	p, err := loadValue(tr.config.Metadata, keyRegistered, decodePosition)
	tr.quorumStart = p.Start.Number
	return err
}

func (tr *Tracker) loadOthers() error {
	return tr.config.Metadata.Scan(prefixOthers, func(name string, value []byte) error {
		id, err := kv.ParseNodeID(name[len(prefixOthers):])
		if err != nil {
			return fmt.Errorf("metadata entry %q: %w", name, err)
		}
		tr.others[id], err = decodeValue(name, value, decodePosition)
		return err
	})
}

func (tr *Tracker) loadCatchup() error {
	return tr.config.Metadata.Scan(prefixMerged, func(name string, value []byte) error {
		p, err := partitionOf(prefixMerged, name)
		if err != nil {
			return fmt.Errorf("metadata entry %q: %w", name, err)
		}
		c, err := decodeValue(name, value, decodeCatchup)
		if c.epoch == tr.lastLoss.epoch {
			tr.catchup[p] = c
		}
		return err
	})
}

func (tr *Tracker) recordStart() error {
	return tr.updateHistory(func(h History) (History, error) {
		if h.Tip().Start.Number >= tr.config.Start.Number {
			return h, fmt.Errorf("this is start %d, but the history already has start %d: the store and its metadata are from different disks",
				tr.config.Start.Number, h.Tip().Start.Number)
		}
		return h.withStart(tr.config.Start, tr.quorumStart), nil
	})
}

// updateHistory durably replaces the history with the result of change. It must not be called concurrently.
func (tr *Tracker) updateHistory(change func(History) (History, error)) error {
	var next History
	err := tr.config.Metadata.Update(keyHistory, func(old []byte) ([]byte, error) {
		h, err := decodeValue(keyHistory, old, decodeHistory)
		if err != nil {
			return nil, err
		}
		if next, err = change(h); err != nil {
			return nil, err
		}
		return encodeHistory(next), nil
	})
	if err != nil {
		return fmt.Errorf("store the node's start history: %w", err)
	}
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.history = next
	return nil
}

// Start returns the identifier of the current run of the node's process.
func (tr *Tracker) Start() Start { return tr.currentHistory().Tip().Start }

// Registered reports whether enough members have recorded that this process has started: see
// [HasStartQuorum]. Until then, the node must not accept records or confirm anything.
func (tr *Tracker) Registered() bool { return tr.registered.Load() }

// Settled reports whether the members of every active and proposed ring layout could detect a rollback of
// this node's disk. That requires a quorum in each layout to know of the node's latest start. A topology
// change must not drop the old layout until then.
//
// digest identifies the set of layouts that the caller is asking about.
func (tr *Tracker) Settled(digest uint64) bool {
	return digest != 0 && tr.Registered() && tr.settled.Load() == digest
}

// currentHistory returns the node's history of process starts and checkpoints.
func (tr *Tracker) currentHistory() History {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.history
}

// lastRegistered returns the number of the latest start that a quorum of members has acknowledged.
func (tr *Tracker) lastRegistered() uint64 {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return max(tr.quorumStart, tr.history.Base.Start.Number)
}

// setRegistered allows or forbids the node to serve requests. The argument says whether enough members have
// acknowledged the node's start. If so, setRegistered first records that on the disk.
//
// The history keeps the earlier starts for the members that have not replied, because only they may know of a
// rollback. That is unnecessary if the disk holds no data from before this start: if it is new, or its records
// have just been moved to quarantine.
func (tr *Tracker) setRegistered(enough bool) (err error) {
	tr.mu.RLock()
	tip := tr.history.Tip()
	isEmpty := tr.history.Base == (Position{}) || tr.lastLoss.cause == CauseRollback && len(tr.catchup) == 0
	tr.mu.RUnlock()
	switch {
	case !enough || tr.lastRegistered() == tip.Start.Number:
	case isEmpty:
		err = tr.forgetEarlierStarts()
	default:
		err = tr.storeQuorumStart(tip)
	}
	if err == nil {
		tr.registered.Store(enough)
	}
	return err
}

func (tr *Tracker) storeQuorumStart(p Position) error {
	if err := tr.config.Metadata.Update(keyRegistered, func([]byte) ([]byte, error) { return encodePosition(p), nil }); err != nil {
		return fmt.Errorf("store the node's registered start: %w", err)
	}
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.quorumStart = p.Start.Number
	return nil
}

// forgetEarlierStarts durably shortens the history to the current start. Call it once all members have
// acknowledged that start.
func (tr *Tracker) forgetEarlierStarts() error {
	return tr.updateHistory(func(h History) (History, error) { return h.withoutEarlierStarts(), nil })
}

// addCheckpoint durably increments the counter by which other members detect a rollback of this node's disk.
func (tr *Tracker) addCheckpoint() error {
	return tr.updateHistory(func(h History) (History, error) { return h.withCheckpoint(), nil })
}

// ConfirmStart records an operator's statement that the disk was not rolled back. The node then needs no
// quorum: it serves requests once every reachable member has acknowledged its restart.
//
// The statement is kept only in memory. If the operator was wrong, the unreachable members still detect the
// rollback when they come back.
func (tr *Tracker) ConfirmStart() {
	tr.confirmed.Store(tr.Start().Number)
	tr.WakeAnnouncer()
}

// StartsDigest returns a hash of the restart counters of the nodes in ids, as far as this node knows them.
// ids may include this node. By comparing their hashes, two nodes can tell whether they know of the same
// restarts.
func (tr *Tracker) StartsDigest(ids []kv.NodeID) uint64 {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	b := make([]byte, 0, 16*len(ids))
	for _, id := range ids {
		starts := tr.startsOfLocked(id)
		if id == tr.config.Self {
			starts = tr.history.Tip().Start.Number
		}
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, uint64(id)), starts)
	}
	return xxhash.Sum64(b)
}

// startsOf returns the number of times that another node is known to have started.
func (tr *Tracker) startsOf(id kv.NodeID) uint64 {
	tr.mu.RLock()
	defer tr.mu.RUnlock()
	return tr.startsOfLocked(id)
}

// HandleAnnouncement checks another node's disk for data loss, by comparing the counters that the node has
// sent with those that it sent before. If nothing was lost, the new counters are saved durably. The reply
// contains the previous ones.
//
// HandleAnnouncement works even before this node may serve requests. Otherwise the nodes of a cluster that
// starts all at once would wait for each other forever.
func (tr *Tracker) HandleAnnouncement(a Announcement) (AnnounceReply, error) {
	if a.From == tr.config.Self {
		return AnnounceReply{}, fmt.Errorf("node %v received an announcement with its own ID: another process is using that ID", a.From)
	}
	if tr.IsReplaced(a.From, a.Generation) {
		return AnnounceReply{}, fmt.Errorf("node %v: %w", a.From, ErrReplaced)
	}
	var before, after Position
	var stored bool
	err := tr.config.Metadata.Update(positionKey(a.From), func(old []byte) (_ []byte, err error) {
		if before, err = decodeValue(positionKey(a.From), old, decodePosition); err != nil {
			return nil, err
		}
		if after, stored = CheckHistory(before, a.History); after == before {
			return old, nil
		}
		return encodePosition(after), nil
	})
	if err != nil {
		return AnnounceReply{}, fmt.Errorf("store the start of node %v: %w", a.From, err)
	}
	if stored {
		if err := tr.recordGeneration(a); err != nil {
			return AnnounceReply{}, err
		}
	}
	// This call wakes the Announcer, which may write to the store. It comes last, so that those writes cannot
	// race with the writes above.
	tr.cachePosition(a.From, after)
	return AnnounceReply{Stored: stored, Remembered: before, By: tr.Start()}, nil
}

// cachePosition updates the in-memory copy of another node's restart and checkpoint counters. It wakes the
// Announcer if that node has restarted.
func (tr *Tracker) cachePosition(id kv.NodeID, p Position) {
	tr.mu.Lock()
	old := tr.others[id]
	if p.compare(old) > 0 {
		tr.others[id] = p
	}
	tr.mu.Unlock()
	if p.Start.Number > old.Start.Number {
		tr.WakeAnnouncer()
	}
}

// WakeAnnouncer makes the [Announcer] reevaluate its state. Call it when a node has restarted or the layouts
// have changed.
func (tr *Tracker) WakeAnnouncer() { notify.Set(tr.wake) }

// startsOfLocked returns the number of times that another node is known to have started. The caller must hold
// mu.
func (tr *Tracker) startsOfLocked(id kv.NodeID) uint64 { return tr.others[id].Start.Number }

// BeforeUnsynced must be called, and succeed, before the node acknowledges a write that is not synced to
// disk. The first call in a process writes a marker to disk, which tells the node after a restart that such
// writes may have been lost. Later calls are cheap.
func (tr *Tracker) BeforeUnsynced() error {
	if tr.unsynced.Load() {
		return nil
	}
	err := tr.config.Metadata.Update(keyUnsynced, func([]byte) ([]byte, error) {
		return append([]byte{encodingVersion}, tr.config.OSBoot...), nil
	})
	if err != nil {
		return fmt.Errorf("store the marker for unsynced writes: %w", err)
	}
	tr.unsynced.Store(true)
	return nil
}

// CleanClose records on disk that no acknowledged write is left unsynced. Writing that record also syncs all
// earlier commits, so the caller only has to close the store afterwards. The node must not acknowledge
// anything during or after the call.
func (tr *Tracker) CleanClose() error {
	tr.registered.Store(false)
	tr.unsynced.Store(false)
	if err := tr.forgetUnsynced(); err != nil {
		return fmt.Errorf("remove the marker for unsynced writes: %w", err)
	}
	return nil
}

func (tr *Tracker) forgetUnsynced() error {
	return tr.config.Metadata.Update(keyUnsynced, func([]byte) ([]byte, error) { return nil, nil })
}

// checkUnsynced records a data loss if an earlier process acknowledged writes without syncing them, and the
// operating system has rebooted since. The records that survived are valid, so they are not quarantined.
func (tr *Tracker) checkUnsynced() error {
	b, err := tr.config.Metadata.Get(keyUnsynced)
	switch {
	case err != nil || b == nil:
		return err
	case b[0] != encodingVersion:
		return fmt.Errorf("metadata entry %q has version %d, expected %d: start the version that wrote it", keyUnsynced, b[0], encodingVersion)
	case tr.config.OSBoot != "" && string(b[1:]) == tr.config.OSBoot:
		tr.unsynced.Store(true) // no reboot: the previous process's writes survive, but may not be on disk yet
		return nil
	}
	// Record the data loss before removing the marker of unsynced writes, so that a crash in between cannot
	// hide the loss.
	return errors.Join(tr.RecordDataLoss(CauseUnsynced), tr.forgetUnsynced())
}

// SameBoot reports whether [Tracker.RecordBoot] was last called in the current boot of the operating system. If so, there was
// no power failure in between. Even unsynced writes have then survived, unless the disk is damaged.
func (tr *Tracker) SameBoot() (bool, error) {
	if tr.config.OSBoot == "" {
		return false, nil
	}
	last, err := tr.config.Metadata.Get(keyBoot)
	return err == nil && bytes.Equal(last, tr.encodeBoot()), err
}

func (tr *Tracker) encodeBoot() []byte { return append([]byte{encodingVersion}, tr.config.OSBoot...) }

// RecordBoot stores the current boot of the operating system for the next start.
func (tr *Tracker) RecordBoot() error {
	if tr.config.OSBoot == "" {
		return nil
	}
	if err := tr.config.Metadata.Update(keyBoot, func([]byte) ([]byte, error) { return tr.encodeBoot(), nil }); err != nil {
		return fmt.Errorf("store the operating system's boot ID: %w", err)
	}
	return nil
}
