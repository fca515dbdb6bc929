package core

import (
	"context"
	"fmt"
	"strings"

	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage"
)

// The facts that a node keeps beside its records.
const (
	metadataView          = "view"
	metadataPeers         = "peers"
	metadataPendingLayout = "prospect"
	metadataBuckets       = "buckets"
	metadataAccess        = "access"
	MetadataSecrets       = "secrets"
	metadataRestore       = "restore"
	metadataBackup        = "backup"
	MetadataCopies        = "copies"
)

// metadataStore keeps what membership needs durable in the store, in one order with the
// writes. It implements membership.Journal and membership.PeerStore.
type metadataStore struct{ store *storage.Store }

// Load returns the stored view.
func (f metadataStore) Load() ([]byte, error) { return f.store.GetMeta(metadataView) }

// Update changes the stored view in the serial order of the writes.
func (f metadataStore) Update(fn func(old []byte) ([]byte, error)) error {
	return f.updateEntry(metadataView, fn)
}

// LoadPeers returns the stored peers.
func (f metadataStore) LoadPeers() ([]byte, error) { return f.store.GetMeta(metadataPeers) }

// SavePeers stores the peers.
func (f metadataStore) SavePeers(b []byte) error {
	return f.updateEntry(metadataPeers, func([]byte) ([]byte, error) { return b, nil })
}

func (f metadataStore) updateEntry(name string, fn func(old []byte) ([]byte, error)) error {
	// The store answers in any case, and soon once it is closed.
	err := storage.Wait(context.Background(), func(done func(error)) error { return f.store.SubmitMeta(name, fn, true, done) })
	if err != nil {
		return fmt.Errorf("store the node's %s: %w", name, err)
	}
	return nil
}

// metadataEntry is one of them. It implements membership.Journal.
type metadataEntry struct {
	metadataStore

	name string
}

// Load returns what is stored.
func (f metadataEntry) Load() ([]byte, error) { return f.store.GetMeta(f.name) }

// Update changes what is stored in the serial order of the writes.
func (f metadataEntry) Update(fn func(old []byte) ([]byte, error)) error {
	return f.updateEntry(f.name, fn)
}

// recoveryMetadata keeps what the ledger of standing and the quarantine need durable.
// It implements [standing.Facts] and [quarantine.Facts].
type recoveryMetadata struct{ metadataStore }

// recoveryPrefix keeps the names of these facts apart.
const recoveryPrefix = "standing/"

// Get returns a fact.
func (f recoveryMetadata) Get(name string) ([]byte, error) {
	return f.store.GetMeta(recoveryPrefix + name)
}

// Update changes a fact in the serial order of the writes.
func (f recoveryMetadata) Update(name string, fn func(old []byte) ([]byte, error)) error {
	return f.updateEntry(recoveryPrefix+name, fn)
}

// Scan calls fn with the facts whose names begin with prefix.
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

func (c *Core) metadata() metadataStore { return metadataStore{store: c.store} }
