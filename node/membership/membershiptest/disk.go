package membershiptest

import (
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/starling-kv/starling/ring"
)

// Disk is an in-memory implementation of [membership.Journal], [membership.Binder] and
// [membership.PeerStore]. It outlives the node that uses it, so a test can restart the node. The zero value
// is an empty disk. It is safe for concurrent use.
type Disk struct {
	// Sync, if set, is called by Update after the value is stored, with no lock held. Update returns its
	// error. Set it only while the disk is not in use.
	Sync func() error

	mu       sync.Mutex
	view     []byte
	cluster  ring.ClusterID
	peers    []byte
	location []byte
	fault    Fault
}

// Fault selects the step at which a [Disk] fails.
type Fault int

// The faults of a [Disk].
const (
	None       Fault = iota
	BeforeBind       // the method Bind fails without storing the cluster id
	BeforeView       // Update fails without calling its function
	DuringView       // Update computes the new view, but fails before storing it
	AfterView        // Update stores the new view, but still returns an error
)

// ErrFault is the error that an injected [Fault] causes.
var ErrFault = errors.New("injected disk fault")

// Fail makes the disk fail with f until the next call. Fail(None) repairs it.
func (d *Disk) Fail(f Fault) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.fault = f
}

// Load returns the encoded ring layouts that Update stored.
func (d *Disk) Load() ([]byte, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.view), nil
}

// Update replaces the stored ring layouts with the result of fn, unless an injected fault prevents it.
func (d *Disk) Update(fn func(old []byte) ([]byte, error)) error {
	if err := d.applyUpdate(fn); err != nil || d.Sync == nil {
		return err
	}
	return d.Sync()
}

func (d *Disk) applyUpdate(fn func(old []byte) ([]byte, error)) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.fault == BeforeView {
		return ErrFault
	}
	view, err := fn(slices.Clone(d.view))
	switch {
	case err != nil:
		return err
	case d.fault == DuringView:
		return ErrFault
	}
	d.view = slices.Clone(view)
	if d.fault == AfterView {
		return ErrFault
	}
	return nil
}

// Cluster returns the cluster id that Bind stored, or false if there is none.
func (d *Disk) Cluster() (ring.ClusterID, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.cluster, d.cluster != ring.ClusterID{}
}

// Bind stores the id of the cluster that the disk belongs to.
func (d *Disk) Bind(id ring.ClusterID) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.fault == BeforeBind:
		return ErrFault
	case d.cluster != ring.ClusterID{} && d.cluster != id:
		return fmt.Errorf("bound to cluster %s, not %s", d.cluster, id)
	}
	d.cluster = id
	return nil
}

// LoadPeers returns the stored peers.
func (d *Disk) LoadPeers() ([]byte, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.peers), nil
}

// LoadLocation returns the stored location.
func (d *Disk) LoadLocation() ([]byte, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.location), nil
}

// SaveLocation stores the location.
func (d *Disk) SaveLocation(b []byte) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.location = slices.Clone(b)
	return nil
}

// Snapshot returns a new disk with the same contents.
func (d *Disk) Snapshot() *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	return &Disk{view: d.view, cluster: d.cluster, peers: d.peers, location: d.location}
}

// SavePeers stores the peers.
func (d *Disk) SavePeers(b []byte) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.peers = slices.Clone(b)
	return nil
}
