package recovery

import (
	"bytes"
	"errors"
	"flag"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// TestMain raises the default number of random runs, because they are cheap in this package. Command-line
// flags override the default.
func TestMain(m *testing.M) {
	if err := flag.Set("rapid.checks", strconv.FormatUint(trials.Of(5000), 10)); err != nil {
		panic(err)
	}
	flag.Parse()
	goleak.VerifyTestMain(m)
}

var errDisk = errors.New("disk failure")

// disk is an in-memory [MetadataStore].
type disk struct {
	mu     sync.Mutex
	values map[string][]byte
	broken string // updates fail for names with this prefix; "*" matches all names
	writes int
}

func newDisk() *disk { return &disk{values: make(map[string][]byte)} }

// clone returns a snapshot of the disk.
func (d *disk) clone() *disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	return &disk{values: maps.Clone(d.values)}
}

func (d *disk) failUpdates(prefix string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.broken = prefix
}

// Get implements [MetadataStore].
func (d *disk) Get(name string) ([]byte, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return bytes.Clone(d.values[name]), nil
}

// Update implements [MetadataStore].
func (d *disk) Update(name string, fn func([]byte) ([]byte, error)) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	next, err := fn(bytes.Clone(d.values[name]))
	switch {
	case err != nil:
		return err
	case d.broken == "*" || d.broken != "" && strings.HasPrefix(name, d.broken):
		return errDisk
	case next == nil:
		delete(d.values, name)
	default:
		d.values[name] = bytes.Clone(next)
	}
	d.writes++
	return nil
}

// Scan implements [MetadataStore].
func (d *disk) Scan(prefix string, fn func(string, []byte) error) error {
	d.mu.Lock()
	all := maps.Clone(d.values)
	d.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if strings.HasPrefix(name, prefix) {
			if err := fn(name, all[name]); err != nil {
				return err
			}
		}
	}
	return nil
}

// starts returns the number of times that the node has started on this disk. A real node keeps that count in
// its store.
func (d *disk) starts() uint64 {
	b, _ := d.Get("starts")
	n, _ := strconv.ParseUint(string(b), 10, 64)
	return n
}

func (d *disk) raiseStarts(to uint64) {
	_ = d.Update("starts", func([]byte) ([]byte, error) { return strconv.AppendUint(nil, to, 10), nil })
}

const partitions = 8

// viewOf returns a ring.View with one active ring layout for each list of members.
func viewOf(t rapid.TB, layouts ...[]kv.NodeID) ring.View {
	t.Helper()
	var v ring.View
	for i, ids := range layouts {
		l, err := ring.Compute(ring.ClusterID{7}, uint64(i+1), membersOf(ids), partitions, nil)
		if err != nil {
			t.Fatal(err)
		}
		if v, err = v.With(l); err != nil {
			t.Fatal(err)
		}
	}
	return v
}

func membersOf(ids []kv.NodeID) []ring.Member {
	members := make([]ring.Member, len(ids))
	for i, id := range ids {
		members[i] = ring.Member{ID: id, Name: "n" + id.String(), Address: id.String() + ":1", Weight: 1}
	}
	return members
}

// nextLayout returns a layout with the given members that succeeds all active layouts of v.
func nextLayout(t rapid.TB, v ring.View, ids []kv.NodeID) *ring.Layout {
	t.Helper()
	l, err := v.Succeed(membersOf(ids))
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// withLayout returns v with l added as an active layout.
func withLayout(t rapid.TB, v ring.View, l *ring.Layout) ring.View {
	t.Helper()
	next, err := v.With(l)
	if err != nil {
		t.Fatal(err)
	}
	return next
}

// upTo returns the ids 1 to n.
func upTo(n int) []kv.NodeID {
	ids := make([]kv.NodeID, n)
	for i := range ids {
		ids[i] = kv.NodeID(i + 1)
	}
	return ids
}

// openTracker simulates a start of node id on d, and returns its Tracker.
func openTracker(t rapid.TB, d *disk, id kv.NodeID, v ring.View, nonce uint64, boot string) *Tracker {
	t.Helper()
	d.raiseStarts(d.starts() + 1)
	l, err := Open(TrackerConfig{
		Self: id, Metadata: d, Start: Start{Number: d.starts(), Nonce: nonce}, OSBoot: boot,
		View: func() ring.View { return v }, PendingView: func() ring.View { return v }, Now: time.Now,
	})
	if err != nil {
		t.Fatal(err)
	}
	return l
}
