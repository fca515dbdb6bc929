package core

import (
	"context"
	"fmt"
	"strings"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
)

// Names of the metadata entries that a node stores beside its records. They are part of the disk format.
const (
	metadataView          = "view"
	metadataPeers         = "peers"
	metadataLocation      = "location"
	metadataPendingLayout = "prospect"
	metadataBuckets       = "buckets"
	metadataAccess        = "access"
	MetadataSecrets       = "secrets"
	metadataRestore       = "restore"
	metadataBackup        = "backup"
	metadataReleases      = "releases"
	metadataPledges       = "pledges"
	metadataRefused       = "refused"
	metadataSmallN        = "small-n"
	metadataSmallNStart   = "small-n-start"
	metadataQuotaUsage    = "quota-usage"
	metadataScrub         = "scrub"
	MetadataCopies        = "copies"
	MetadataFactors       = "factors"
	MetadataRedisMode     = "redis-mode"
	MetadataApplied       = "applied-settings"
)

// metadataStore keeps metadata in the node's store, where updates are serialized with record writes. It
// implements [membership.Journal] for the ring layouts, and [membership.PeerStore] for the list of other
// nodes.
type metadataStore struct {
	store *storage.Store
	log   *zap.Logger
}

// Load returns the stored view, the encoded set of ring layouts that the node knows.
func (f metadataStore) Load() ([]byte, error) { return f.store.GetMeta(metadataView) }

// Update replaces the stored ring layouts with the result of fn. The update is serialized with record writes.
func (f metadataStore) Update(fn func(old []byte) ([]byte, error)) error {
	return f.updateEntry(metadataView, fn)
}

// LoadPeers returns the stored list of other nodes.
func (f metadataStore) LoadPeers() ([]byte, error) { return f.store.GetMeta(metadataPeers) }

// SavePeers stores the list of other nodes.
func (f metadataStore) SavePeers(b []byte) error {
	return f.updateEntry(metadataPeers, func([]byte) ([]byte, error) { return b, nil })
}

// LoadLocation returns the stored record of this node's own address.
func (f metadataStore) LoadLocation() ([]byte, error) { return f.store.GetMeta(metadataLocation) }

// SaveLocation stores the record of this node's own address.
func (f metadataStore) SaveLocation(b []byte) error {
	return f.updateEntry(metadataLocation, func([]byte) ([]byte, error) { return b, nil })
}

func (f metadataStore) updateEntry(name string, fn func(old []byte) ([]byte, error)) error {
	refused := false // fn may refuse a change, which is not a failure of the store
	apply := func(old []byte) ([]byte, error) {
		next, err := fn(old)
		refused = err != nil
		return next, err
	}
	// No timeout is needed: the store always completes or fails an update, and fails it promptly once it is
	// closed.
	err := storage.Wait(context.Background(), func(done func(error)) error { return f.store.SubmitMeta(name, apply, true, done) })
	if !refused {
		_ = background.Metadata.ReportFor(f.log, name, err)
	}
	if err != nil {
		return fmt.Errorf("store the node's %s: %w", name, err)
	}
	return nil
}

// metadataEntry is one named metadata entry in the store. It implements [membership.Journal].
type metadataEntry struct {
	metadataStore

	name string
}

// Load returns the stored value of the entry.
func (f metadataEntry) Load() ([]byte, error) { return f.store.GetMeta(f.name) }

// Update replaces the value of the entry by the result of fn. No record write runs concurrently with fn.
func (f metadataEntry) Update(fn func(old []byte) ([]byte, error)) error {
	return f.updateEntry(f.name, fn)
}

// recoveryMetadata stores the metadata with which a node detects and recovers from data loss. It implements
// [recovery.MetadataStore] and [quarantine.MetadataStore].
type recoveryMetadata struct{ metadataStore }

// recoveryPrefix separates the names of the recovery metadata from all other metadata. It is part of the disk
// format.
const recoveryPrefix = "standing/"

// Get returns the value of the named metadata entry.
func (f recoveryMetadata) Get(name string) ([]byte, error) {
	return f.store.GetMeta(recoveryPrefix + name)
}

// Update replaces the value of the named entry by the result of fn. The store never runs fn concurrently with
// a record write.
func (f recoveryMetadata) Update(name string, fn func(old []byte) ([]byte, error)) error {
	return f.updateEntry(recoveryPrefix+name, fn)
}

// UpdateAll replaces the values of several entries in one transaction.
func (f recoveryMetadata) UpdateAll(names []string, fn func(i int, old []byte) ([]byte, error)) error {
	run := func(tx *storage.Tx) error {
		for i, name := range names {
			value, err := tx.Meta(recoveryPrefix + name)
			if err == nil {
				value, err = fn(i, value)
			}
			if err != nil {
				return err
			}
			tx.SetMeta(recoveryPrefix+name, value)
		}
		return nil
	}
	return storage.Wait(context.Background(), func(done func(error)) error {
		return f.store.SubmitStep(storage.Step{Sync: true, Run: run, Done: done})
	})
}

// Scan calls fn with each metadata entry whose name begins with prefix.
func (f recoveryMetadata) Scan(prefix string, fn func(name string, value []byte) error) error {
	return f.store.ScanMeta(recoveryPrefix+prefix, func(name string, value []byte) error {
		return fn(strings.TrimPrefix(name, recoveryPrefix), value)
	})
}

// UpdateMetadata durably replaces the named metadata entry by the result of fn. The store calls fn in the same serial order as all writes.
func (c *Core) UpdateMetadata(name string, fn func(old []byte) ([]byte, error)) error {
	return c.metadata().updateEntry(name, fn)
}

// PeerStore returns the storage in which gossip remembers other nodes across restarts.
func (c *Core) PeerStore() membership.PeerStore { return c.metadata() }

func (c *Core) metadata() metadataStore { return metadataStore{store: c.store, log: c.world.Log} }
