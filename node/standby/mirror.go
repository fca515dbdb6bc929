package standby

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/ring"
)

// Names of the metadata entries, which hold JSON. They are part of the disk format.
const (
	metadataPosition   = "standby/position"
	metadataPartitions = "standby/partitions"
	metadataCatalog    = "standby/catalog"
	metadataHadTokens  = "standby/had-tokens"
	metadataVote       = "standby/vote"
)

// mirror applies steps to the store, and knows which restore point the store holds. Only one goroutine uses it.
type mirror struct {
	core *core.Core
	view ring.View
	log  *zap.Logger

	// at is the last point that was stored completely. Its Link is zero if the segments after it cannot be applied.
	at      repository.Position
	parts   []mirroredPart
	catalog backup.Catalog
	// isExact is false while the records may differ from that point.
	isExact bool
	// hadTokens means that some restore point has had an access table.
	hadTokens bool
	// undo holds the headers of the undo log, oldest first.
	undo    []undoEntry
	onWrite func()
}

type mirroredPart struct {
	Root  merkle.Node `json:"root,omitempty"`  // in the repository
	Local merkle.Node `json:"local,omitempty"` // in this store
	Reap  uint64      `json:"reap,omitempty"`
	// IsSubset means that the partition has had records of which this node is not a replica, so the roots may differ.
	IsSubset bool `json:"subset,omitempty"`
	// SkippedN holds the replication factors of those records. Release 0.6 omits it.
	SkippedN bucket.Factors `json:"skipped_n,omitempty"`
}

func (p *mirroredPart) noteSkipped(n int) {
	p.IsSubset, p.SkippedN = true, p.SkippedN|bucket.FactorsOf(n)
}

func loadJSON(store *storage.Store, name string, into any) error {
	text, err := store.GetMeta(name)
	if err == nil && len(text) > 0 {
		err = json.Unmarshal(text, into)
	}
	if err != nil {
		return fmt.Errorf("read the node's %s: %w", name, err)
	}
	return nil
}

// storeJSON replaces metadata entries atomically. It also makes all earlier writes durable.
func storeJSON(ctx context.Context, store *storage.Store, entries map[string]any) error {
	run := func(tx *storage.Tx) error {
		for _, name := range slices.Sorted(maps.Keys(entries)) {
			text, err := json.Marshal(entries[name])
			if err != nil {
				return err
			}
			tx.SetMeta(name, text)
		}
		return nil
	}
	return storage.Wait(ctx, func(done func(error)) error {
		return store.SubmitStep(storage.Step{Sync: true, FreesSpace: true, Run: run, Done: done})
	})
}

func (m *mirror) loadState() error {
	store := m.core.Store()
	err := errors.Join(loadJSON(store, metadataPosition, &m.at), loadJSON(store, metadataPartitions, &m.parts),
		loadJSON(store, metadataCatalog, &m.catalog), loadJSON(store, metadataHadTokens, &m.hadTokens))
	m.isExact = m.hasPosition() && m.matchesStore(m.parts)
	return err
}

func (m *mirror) hasPosition() bool { return m.at.Link != backup.Link{} }

func (m *mirror) holds(p repository.Position) bool { return m.isExact && m.at.Link == p.Link }

// describePoint returns the point that the store holds. The store must be exact.
func (m *mirror) describePoint() *Point {
	tokens, _ := buildAccessTable(m.catalog, time.Now()) // publishCatalog reports the error
	return &Point{
		Position: m.at, AuthRequired: tokens.Merge(m.core.AccessTable()).AuthRequired(), HasTokens: len(m.catalog.Access) > 0,
		Peers: m.catalog.Peers,
	}
}

func (m *mirror) readTree(partition int) *merkle.Tree {
	return new(m.core.Store().Tree(uint16(partition), 0))
}

func (m *mirror) matchesStore(parts []mirroredPart) bool {
	for p := range parts {
		if m.readTree(p).Root() != parts[p].Local {
			return false
		}
	}
	return true
}

// forgetPosition makes the next step start from a backup.
func (m *mirror) forgetPosition(ctx context.Context) error {
	m.at.Link, m.isExact = backup.Link{}, false
	return storeJSON(ctx, m.core.Store(), map[string]any{metadataPosition: m.at})
}

var errMismatch = fmt.Errorf("%w: its records do not match their Merkle roots", backup.ErrDamaged)

// applyStep takes the store to the step's restore point. It takes ownership of parts, the state of the partitions before the step.
func (m *mirror) applyStep(ctx context.Context, step *repository.Step, parts []mirroredPart) error {
	wasExact, w := m.isExact, newWriter(m.core.Store())
	m.isExact = false
	if err := cmp.Or(m.writeRecords(ctx, w, step, parts), w.flush()); err != nil {
		return err
	}
	matches := true
	for _, c := range step.Changes {
		part := &parts[c.Partition]
		part.Root, part.Reap, part.Local = c.Root, c.Reap, m.readTree(c.Partition).Root()
		if part.Local == part.Root {
			part.IsSubset, part.SkippedN = false, 0
		}
		matches = matches && (part.IsSubset || part.Local == part.Root)
	}
	if !matches || (!wasExact && !m.matchesStore(parts)) {
		return cmp.Or(m.forgetPosition(ctx), errMismatch)
	}
	entries := map[string]any{metadataPosition: step.Position}
	if len(step.Changes) > 0 {
		entries[metadataPartitions] = parts
	}
	if step.Catalog != nil {
		m.hadTokens = m.hadTokens || len(step.Catalog.Access) > 0
		entries[metadataCatalog], entries[metadataHadTokens] = step.Catalog, m.hadTokens
	}
	if err := storeJSON(ctx, m.core.Store(), entries); err != nil {
		return err
	}
	m.at, m.parts, m.catalog, m.isExact = step.Position, parts, *cmp.Or(step.Catalog, &m.catalog), true
	return nil
}

func (m *mirror) writeRecords(ctx context.Context, w *writer, step *repository.Step, parts []mirroredPart) error {
	for _, c := range step.Changes {
		for _, leaf := range c.Replaced {
			if err := w.emptyLeaf(ctx, c.Partition, leaf); err != nil {
				return err
			}
		}
	}
	return step.VisitRecords(func(r backup.Record) error {
		m.onWrite()
		p := step.Partitions.Partition(r.Key)
		if err := m.adoptEpoch(ctx, p, r.Key, r.Record.HomeNumber()); err != nil {
			return err
		}
		if !r.Record.Absent() && !m.view.Owns(m.core.ID(), ring.Partition(p), int(r.Record.NMax)) {
			parts[p].noteSkipped(int(r.Record.NMax))
			r.Record, r.Blobs = kv.Record{}, nil // an earlier record of the key may have had a larger n, and must be removed
		}
		if r.Record.Absent() && m.core.Store().LeafEmpty(uint16(p), r.Key.Leaf()) {
			return nil
		}
		return w.replaceRecord(ctx, p, r)
	})
}

// adoptEpoch makes the first home after a promotion take a higher epoch than the record has. Otherwise that home's writes would lose
// against the record in every merge.
func (m *mirror) adoptEpoch(ctx context.Context, partition int, key kv.Key, epoch uint64) error {
	if epoch == 0 {
		return nil
	}
	// A bucket that was deleted without its keys keeps its homes, but is in no catalog.
	if e, _ := m.core.Buckets().Get(key.Bucket); !e.HasHomes {
		if err := m.core.MergeBucketTable(m.core.Buckets().EnableHomes(key.Bucket)); err != nil {
			return err
		}
	}
	return m.core.Replica().RaiseHomeEpoch(ctx, uint16(partition), epoch)
}

// comparedStore is a mirror as a [repository.Copy]. It collects the state of the partitions for the resulting step.
type comparedStore struct {
	mirror *mirror
	parts  []mirroredPart
}

// ReadTree implements [repository.Copy].
func (c comparedStore) ReadTree(p int, root merkle.Node) *merkle.Tree {
	tree, known := c.mirror.readTree(p), c.mirror.parts
	if p < len(known) && known[p].Root == root && known[p].Local == tree.Root() {
		c.parts[p] = known[p]
		return nil
	}
	return tree
}

// SkipRecord implements [repository.Copy].
func (c comparedStore) SkipRecord(ctx context.Context, p int, e backup.Entry) (bool, error) {
	m := c.mirror
	n, epoch := e.Replication()
	if n == 0 || m.view.Owns(m.core.ID(), ring.Partition(p), n) {
		return false, nil
	}
	c.parts[p].noteSkipped(n)
	return true, m.adoptEpoch(ctx, p, e.Key, epoch)
}

// ScanLeaf implements [repository.Copy].
func (c comparedStore) ScanLeaf(ctx context.Context, p int, leaf uint8, fn func(kv.Key, uint64) error) error {
	return scanLeaf(ctx, c.mirror.core.Store(), leafID{uint16(p), leaf}, fn)
}

// collectSmallN returns the replication factors of the records that this node lacks, although it is among the first defaultN replicas
// of their partition. It also reveals an n that only a request has set.
func (m *mirror) collectSmallN(defaultN int) (factors bucket.Factors) {
	for p, part := range m.parts {
		if part.IsSubset && m.view.Owns(m.core.ID(), ring.Partition(p), defaultN) {
			factors |= cmp.Or(part.SkippedN, bucket.FactorsOf(1))
		}
	}
	return factors
}

// listRanks returns [vote.Ranks]. A layout other than the first does not show which records the node has loaded.
func (m *mirror) listRanks(hasFirstLayout bool) []uint8 {
	ranks := make([]uint8, len(m.parts))
	for p, part := range m.parts {
		if !part.IsSubset {
			ranks[p] = 1
		} else if hasFirstLayout {
			ranks[p] = uint8(slices.Index(m.view.Owners(ring.Partition(p), kv.MaxN), m.core.ID()) + 1)
		}
	}
	return ranks
}

var errHasRecord = errors.New("the bucket has a record")

// hasOnlyFullN reports whether all records of this node's partitions have at least defaultN replicas, and are read from as many.
// The store must hold a point. A record with a small n is either in a bucket with such an n, or missing from a later replica.
func (m *mirror) hasOnlyFullN(buckets bucket.Table, defaultN int) bool {
	if m.collectSmallN(defaultN) != 0 {
		return false
	}
	for name, e := range buckets.All() {
		if slices.Min(append(e.Factors.All(), e.NOrDefault(defaultN))) >= defaultN {
			continue
		}
		from, to := keys.IndexRange(name, "", "")
		if m.core.Store().ScanAddresses(from, to, func(keys.Address) error { return errHasRecord }) != nil {
			return false
		}
	}
	return true
}
