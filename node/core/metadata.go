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
	factView        = "view"
	factPeers       = "peers"
	factProspect    = "prospect"
	factBuckets     = "buckets"
	factAccess      = "access"
	MetadataSecrets = "secrets"
	factRestore     = "restore"
	factBackup      = "backup"
	MetadataCopies  = "copies"
)

// facts keeps what membership needs durable in the store, in one order with the
// writes. It implements membership.Journal and membership.PeerStore.
type facts struct{ store *storage.Store }

// Load returns the stored view.
func (f facts) Load() ([]byte, error) { return f.store.GetMeta(factView) }

// Update changes the stored view in the serial order of the writes.
func (f facts) Update(fn func(old []byte) ([]byte, error)) error { return f.change(factView, fn) }

// LoadPeers returns the stored peers.
func (f facts) LoadPeers() ([]byte, error) { return f.store.GetMeta(factPeers) }

// SavePeers stores the peers.
func (f facts) SavePeers(b []byte) error {
	return f.change(factPeers, func([]byte) ([]byte, error) { return b, nil })
}

func (f facts) change(name string, fn func(old []byte) ([]byte, error)) error {
	// The store answers in any case, and soon once it is closed.
	err := storage.Wait(context.Background(), func(done func(error)) error { return f.store.SubmitMeta(name, fn, true, done) })
	if err != nil {
		return fmt.Errorf("store the node's %s: %w", name, err)
	}
	return nil
}

// fact is one of them. It implements membership.Journal.
type fact struct {
	facts

	name string
}

// Load returns what is stored.
func (f fact) Load() ([]byte, error) { return f.store.GetMeta(f.name) }

// Update changes what is stored in the serial order of the writes.
func (f fact) Update(fn func(old []byte) ([]byte, error)) error { return f.change(f.name, fn) }

// standingFacts keeps what the ledger of standing and the quarantine need durable.
// It implements [standing.Facts] and [quarantine.Facts].
type standingFacts struct{ facts }

// standingPrefix keeps the names of these facts apart.
const standingPrefix = "standing/"

// Get returns a fact.
func (f standingFacts) Get(name string) ([]byte, error) {
	return f.store.GetMeta(standingPrefix + name)
}

// Update changes a fact in the serial order of the writes.
func (f standingFacts) Update(name string, fn func(old []byte) ([]byte, error)) error {
	return f.change(standingPrefix+name, fn)
}

// Scan calls fn with the facts whose names begin with prefix.
func (f standingFacts) Scan(prefix string, fn func(name string, value []byte) error) error {
	return f.store.ScanMeta(standingPrefix+prefix, func(name string, value []byte) error {
		return fn(strings.TrimPrefix(name, standingPrefix), value)
	})
}

// UpdateMetadata durably replaces the named metadata entry by the result of fn. The store calls fn in the same serial order as all writes.
func (c *Core) UpdateMetadata(name string, fn func(old []byte) ([]byte, error)) error {
	return c.facts().change(name, fn)
}

// PeerStore returns the storage in which gossip remembers other nodes across restarts.
func (c *Core) PeerStore() membership.PeerStore { return c.facts() }

func (c *Core) facts() facts { return facts{store: c.store} }
