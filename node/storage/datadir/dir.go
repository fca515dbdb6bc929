// Package datadir manages the data directory of a node.
//
// A directory contains a marker file named STARLING, a lock file named LOCK, and the folder of a storage
// engine. The marker is a JSON document with the format version, the node's id and name, the cluster id, and
// whether an engine has ever been opened. It is always replaced atomically and durably.
//
// The package ensures that at most one process uses a directory, that a node never opens the directory of
// another node, cluster or program, and that an engine whose files have disappeared does not start empty. Its
// errors tell the operator how to fix the problem.
package datadir

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	"github.com/starling-kv/starling/kv"
)

const lockName = "LOCK"

// Errors of [Open] and of the methods of [Dir]. They are returned wrapped, with the path of the directory and
// a remedy.
var (
	// ErrInUse means that another process has the directory open.
	ErrInUse = errors.New("directory is in use")
	// ErrForeign means that the directory belongs to another node, another cluster or another program.
	ErrForeign = errors.New("directory belongs to another node, cluster or program")
	// ErrIncomplete means that required files are missing from the directory.
	ErrIncomplete = errors.New("directory is incomplete")
)

// Dir is an open data directory, locked against other processes. It is safe for concurrent use.
type Dir struct {
	path  string
	locks []*os.File

	updating sync.Mutex // held while the marker file is rewritten

	mu     sync.Mutex // guards marker
	marker marker
}

// Identity describes the node that a directory belongs to.
type Identity struct {
	Node    kv.NodeID
	Name    string
	Cluster [16]byte // id of the cluster; zero until [Dir.BindCluster]
	Emptied bool     // this directory replaces the node's lost disk; set by [Dir.TakeOver], reset by [Dir.ClearPending]

	Former kv.NodeID // node id before the last [Dir.Renew], or 0
	// Renewed is set if the node has a new id but still holds data from its old id, which it must not serve.
	// [Dir.Renew] sets it, and [Dir.ClearPending] resets it.
	Renewed bool
	Standby bool // set by [Dir.MarkStandby]
}

// Open opens the data directory of the node called name, and locks it until Close is called or the process
// exits. A missing or empty directory is initialized for the node, with a node id drawn from random, which
// returns 64 random bits.
//
// Open fails with [ErrInUse] if another process uses the directory, with [ErrForeign] if it belongs to
// another node or contains unrelated files, with [engine.ErrFormat] if its format is unknown, and with
// [engine.ErrCorrupt] if its marker file is damaged.
func Open(path, name string, random func() uint64) (*Dir, error) {
	d, err := openDir(path, name, random)
	if err != nil {
		return nil, fmt.Errorf("data directory: %w", AddAdvice(path, err))
	}
	return d, nil
}

// Check returns the error that [Open] would return, as far as that can be determined without writing.
func Check(path, name string) error {
	m, err := readMarker(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		err = checkNoForeignFiles(path)
	case err == nil:
		err = m.checkName(path, name)
	}
	if err == nil {
		err = checkAccess(NearestExisting(path))
	}
	if err != nil {
		return fmt.Errorf("data directory %s: %w", path, AddAdvice(path, err))
	}
	return nil
}

// NearestExisting returns path if it exists, and otherwise its closest ancestor that exists.
func NearestExisting(path string) string {
	path = filepath.Clean(path)
	for parent := filepath.Dir(path); path != parent; path, parent = parent, filepath.Dir(parent) {
		if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
			break
		}
	}
	return path
}

func openDir(path, name string, random func() uint64) (*Dir, error) {
	if name == "" {
		return nil, errors.New("the node name must not be empty")
	}
	// Before writing anything, check that the directory belongs to a node or is empty.
	if _, err := readMarker(path); errors.Is(err, fs.ErrNotExist) {
		if err := checkNoForeignFiles(path); err != nil {
			return nil, err
		}
	} else if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	locks, err := lockDir(path)
	if err != nil {
		return nil, err
	}
	d := &Dir{path: path, locks: locks}
	if err = d.loadIdentity(name, random); err == nil {
		err = syncMarker(path)
	}
	if err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

// syncMarker makes a data directory and its marker file durable, since they may have just been created or copied.
func syncMarker(path string) error {
	err := Sync(filepath.Dir(filepath.Clean(path)))
	if errors.Is(err, fs.ErrPermission) { // the node's user need not be able to read the parent directory
		err = nil
	}
	return errors.Join(err, Sync(filepath.Join(path, markerName)), Sync(path))
}

func checkNoForeignFiles(path string) error {
	name, err := findForeignFile(path)
	if err == nil && name != "" {
		err = fmt.Errorf("%w: %s contains %q but no %s file: choose an empty directory, or restore that file if this is a data directory",
			ErrForeign, path, name, markerName)
	}
	return err
}

// loadIdentity reads the marker file, or creates it if it is missing. The directory must be locked.
func (d *Dir) loadIdentity(name string, random func() uint64) error {
	m, err := readMarker(d.path)
	if errors.Is(err, fs.ErrNotExist) {
		return d.createMarker(name, random)
	}
	if err != nil {
		return err
	}
	if err := m.checkName(d.path, name); err != nil {
		return err
	}
	d.marker = m
	if m.Node == name {
		return nil
	}
	// The names differ, which is allowed after Renew has given the directory a new node id. Another node may
	// have taken the old name by now, so adopt the caller's name.
	return d.updateMarker(func(m *marker) error {
		m.Node = name
		return nil
	})
}

// checkName returns [ErrForeign] if the marker file names a different node. A directory that was given a new
// node id by [Dir.Renew] accepts any name, because its former node has left the cluster.
func (m marker) checkName(path, name string) error {
	if m.Node == name || m.Former != 0 {
		return nil
	}
	return fmt.Errorf("%w: %s belongs to node %q, but this node is called %q: choose another directory or name; if both are right, %s",
		ErrForeign, path, m.Node, name, damagedMarkerAdvice)
}

func (d *Dir) createMarker(name string, random func() uint64) error {
	if err := checkNoForeignFiles(d.path); err != nil {
		return err
	}
	m := marker{Format: markerFormat, Node: name, NodeID: randomNodeID(random)}
	if err := writeMarker(d.path, m); err != nil {
		return err
	}
	d.marker = m
	return nil
}

func randomNodeID(random func() uint64) (id kv.NodeID) {
	for id == 0 {
		id = kv.NodeID(random())
	}
	return id
}

// lockDir locks a directory and returns the open files that hold the locks. The kernel releases them when the process
// exits, even after kill -9. The pid in the file serves only to inform operators.
func lockDir(path string) ([]*os.File, error) {
	name := filepath.Join(path, lockName)
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	err = tryLock(f)
	if errors.Is(err, ErrInUse) {
		holder, _ := io.ReadAll(io.LimitReader(f, 32))
		err = fmt.Errorf("%w: %s is locked by process %s: stop it, or choose another directory",
			ErrInUse, path, strings.TrimSpace(string(holder)))
	}
	var folder *os.File
	if err == nil {
		folder, err = lockFolder(path)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	if err := writePID(f); err != nil {
		return nil, errors.Join(err, folder.Close(), f.Close())
	}
	return []*os.File{folder, f}, nil
}

// lockFolder locks the directory itself, because an operator may take the lock file for stale and delete it. A file system
// that cannot lock directories is left with only the lock file.
func lockFolder(path string) (*os.File, error) {
	f, err := os.Open(path)
	if err == nil && errors.Is(tryLock(f), ErrInUse) {
		err = fmt.Errorf("%w: %s is locked by another process: stop it, or choose another directory", ErrInUse, path)
		return nil, errors.Join(err, f.Close())
	}
	return f, err
}

func writePID(f *os.File) error {
	if err := f.Truncate(0); err != nil {
		return err
	}
	_, err := f.WriteAt([]byte(strconv.Itoa(os.Getpid())+"\n"), 0)
	return err
}

// Path returns the path of the directory.
func (d *Dir) Path() string { return d.path }

// IsNew reports whether no engine has ever been opened in the directory.
func (d *Dir) IsNew() bool { return !d.currentMarker().Engine.Initialised }

// Identity returns the identity of the node that the directory belongs to.
func (d *Dir) Identity() Identity {
	m := d.currentMarker()
	return Identity{
		Node: m.NodeID, Name: m.Node, Cluster: m.Cluster, Emptied: m.Emptied, Former: m.Former, Renewed: m.Renewed, Standby: m.Standby,
	}
}

func (d *Dir) currentMarker() marker {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.marker
}

// BindCluster durably records that the node belongs to a cluster. It does nothing if that cluster is already
// recorded, and returns [ErrForeign] if a different one is.
func (d *Dir) BindCluster(id [16]byte) error {
	if id == ([16]byte{}) {
		return errors.New("data directory: the cluster id must not be zero")
	}
	return d.updateMarker(func(m *marker) error {
		if m.Cluster != (hexID{}) && m.Cluster != id {
			return fmt.Errorf("%w: %s belongs to cluster %x, not %x: choose another directory to join this cluster",
				ErrForeign, d.path, m.Cluster, id)
		}
		m.Cluster = id
		return nil
	})
}

// TakeOver durably assigns the directory to an existing node whose own directory was lost. The directory must
// not contain any records.
func (d *Dir) TakeOver(id kv.NodeID) error {
	return d.updateMarker(func(m *marker) error {
		m.NodeID, m.Emptied = id, true
		return nil
	})
}

// Renew durably gives the directory a new node id. It is used when the previous node has permanently left the
// cluster, which makes the directory's data invalid.
func (d *Dir) Renew(random func() uint64) error {
	return d.updateMarker(func(m *marker) error {
		m.NodeID, m.Former, m.Renewed, m.Emptied = randomNodeID(random), m.NodeID, true, false
		return nil
	})
}

// ClearPending resets the flags [Identity.Emptied] and [Identity.Renewed]. Both flags warn that the node
// cannot rely on its data. Call ClearPending only after the node has durably recorded that warning elsewhere.
func (d *Dir) ClearPending() error {
	return d.updateMarker(func(m *marker) error {
		m.Emptied, m.Renewed = false, false
		return nil
	})
}

// EnginePath returns the folder for an engine of the given kind. sentinel names a file in that folder without
// which the engine would start empty. If an engine was opened before and the sentinel is missing, EnginePath
// returns [ErrIncomplete], and the engine must not be opened.
func (d *Dir) EnginePath(kind, sentinel string) (string, error) {
	state := d.currentMarker().Engine
	path, _ := d.findFolders()
	if !state.Initialised {
		return path, nil
	}
	if state.Kind != kind {
		return "", fmt.Errorf("data directory: %w: %s contains an engine of kind %q, not %q: choose another directory; "+
			"if it is the right one, %s", ErrForeign, d.path, state.Kind, kind, damagedMarkerAdvice)
	}
	_, err := os.Stat(filepath.Join(path, sentinel))
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("%w: %s contained data, but a required file is missing: %w", ErrIncomplete, d.path, err)
	}
	if err != nil {
		return "", fmt.Errorf("data directory: %w", err)
	}
	return path, nil
}

// MarkEngineOpened durably records that the directory contains an engine of the given kind. From then on,
// [Dir.EnginePath] requires its files to exist.
func (d *Dir) MarkEngineOpened(kind string) error {
	return d.updateMarker(func(m *marker) error {
		m.Engine = engineState{Kind: kind, Initialised: true}
		return nil
	})
}

// MarkCompressed durably records whether the engine may hold compressed values.
func (d *Dir) MarkCompressed(compressed bool) error {
	return d.updateMarker(func(m *marker) error {
		m.Compressed = compressed
		return nil
	})
}

// MarkStandby durably records whether the directory belongs to a standby that has not been promoted.
func (d *Dir) MarkStandby(standby bool) error {
	return d.updateMarker(func(m *marker) error {
		m.Standby = standby
		return nil
	})
}

// updateMarker applies change to the marker, and durably rewrites the file if the marker changed.
func (d *Dir) updateMarker(change func(*marker) error) error {
	d.updating.Lock()
	defer d.updating.Unlock()
	old := d.currentMarker()
	m := old
	if err := change(&m); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	if m == old {
		return nil
	}
	if err := writeMarker(d.path, m); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.marker = m
	return nil
}

// Space returns the bytes available to this process on the directory's file system, and the file system's
// total size.
func (d *Dir) Space() (free, total uint64, err error) { return DiskSpace(d.path) }

// Free returns the bytes available to this process on the directory's file system.
func (d *Dir) Free() (uint64, error) {
	free, _, err := d.Space()
	return free, err
}

// Close unlocks the directory. It may be called more than once.
func (d *Dir) Close() error {
	var errs []error
	for _, lock := range d.locks {
		if err := lock.Close(); err != nil && !errors.Is(err, os.ErrClosed) {
			errs = append(errs, fmt.Errorf("data directory: %w", err))
		}
	}
	return errors.Join(errs...)
}
