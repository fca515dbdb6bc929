package sim

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// objectStore holds the files of a simulated repository. It is safe for concurrent use.
type objectStore struct {
	crashed sync.Map // the names of the clients whose requests no longer arrive

	seed  uint64
	ahead time.Duration // of the store's clock
	// archive, if not nil, receives every file too, and never loses one.
	archive *objectStore

	mu    sync.Mutex
	files map[string]storedObject
}

type storedObject struct {
	data []byte
	time time.Time
}

func newObjectStore(seed uint64) *objectStore {
	return &objectStore{seed: seed, files: make(map[string]storedObject)}
}

func (s *objectStore) storeObject(name string, data []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.files[name] = (storedObject{data, time.Now().Add(s.ahead)}); s.archive != nil {
		s.archive.storeObject(name, data)
	}
}

func (s *objectStore) listObjects(prefix string) (files []repository.File) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, o := range s.files {
		if strings.HasPrefix(name, prefix) {
			files = append(files, repository.File{Name: name, Size: int64(len(o.data)), Time: o.time})
		}
	}
	slices.SortFunc(files, func(a, b repository.File) int { return strings.Compare(a.Name, b.Name) })
	return files
}

func (s *objectStore) removeObject(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.files, name)
}

// corruptObject changes a file's contents, but not its size.
func (s *objectStore) corruptObject(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o := s.files[name]
	o.data = bytes.Clone(o.data)
	o.data[len(o.data)/2]++
	s.files[name] = o
}

// openRepository returns the repository as the named program sees it.
func (s *objectStore) openRepository(client string) *repository.Repository {
	return &repository.Repository{Backend: &objectClient{store: s, name: client}}
}

// objectClient implements [repository.Backend]. Each request takes a time that depends only on the seed and the request.
type objectClient struct {
	store         *objectStore
	name          string
	isUnreachable atomic.Bool
}

func (c *objectClient) awaitStore(ctx context.Context, request string) error {
	id := random.Mix(c.store.seed, random.HashString(c.name+" "+request), uint64(time.Now().UnixNano()))
	if err := deadline.Sleep(ctx, time.Millisecond+time.Duration(id%uint64(10*time.Millisecond))); err != nil {
		return err
	}
	if _, hasCrashed := c.store.crashed.Load(c.name); hasCrashed || c.isUnreachable.Load() {
		return errors.New("connection refused")
	}
	return nil
}

func (c *objectClient) Put(ctx context.Context, name string, data []byte) error {
	err := c.awaitStore(ctx, "PUT "+name)
	if err == nil {
		c.store.storeObject(name, bytes.Clone(data))
	}
	return err
}

func (c *objectClient) Get(ctx context.Context, name string) ([]byte, error) {
	if err := c.awaitStore(ctx, "GET "+name); err != nil {
		return nil, err
	}
	c.store.mu.Lock()
	defer c.store.mu.Unlock()
	o, found := c.store.files[name]
	if !found {
		return nil, repository.ErrNoFile
	}
	return bytes.Clone(o.data), nil
}

func (c *objectClient) List(ctx context.Context, prefix string) ([]repository.File, error) {
	if err := c.awaitStore(ctx, "LIST "+prefix); err != nil {
		return nil, err
	}
	return c.store.listObjects(prefix), nil
}

func (c *objectClient) Remove(ctx context.Context, name string) error {
	err := c.awaitStore(ctx, "DELETE "+name)
	if err == nil {
		c.store.removeObject(name)
	}
	return err
}

func (*objectClient) RemovePartial(time.Time) error { return nil }
func (*objectClient) String() string                { return "memory" }

// backUp does the work of starling backup create, on a machine with the given clock.
func backUp(
	ctx context.Context, network *adminNetwork, store *objectStore, now func() time.Time, chain *backup.Link, full bool,
) (*backup.Manifest, error) {
	source, err := cluster.Connect(ctx, network)
	if err != nil {
		return nil, err
	}
	creation := source.NewCreateOptions(ctx, now(), "sim")
	creation.Chain, creation.Full, creation.Done = chain, full, func(int) {}
	m, _, err := source.CreateBackup(ctx, store.openRepository(network.name), creation, false)
	return m, err
}

// follow does the work of starling backup follow.
func follow(ctx context.Context, network *adminNetwork, store *objectStore, options repository.FollowOptions) error {
	source, err := cluster.Connect(ctx, network)
	if err != nil {
		return err
	}
	return source.Follow(ctx, store.openRepository(network.name), options, false)
}

// recordSet holds the records of a restore point.
type recordSet map[kv.Key]backup.Record

func (s recordSet) listKeys() []kv.Key { return slices.SortedFunc(maps.Keys(s), kv.Key.Compare) }

// collectingTarget is an empty cluster that only keeps the records of a restore.
type collectingTarget struct {
	repository.Target

	mu      sync.Mutex
	records recordSet
}

func (*collectingTarget) Summarize(context.Context, []int) ([]backup.Summary, error) { return nil, nil }

func (t *collectingTarget) Restore(_ context.Context, records []backup.Record) (repository.RestoreResult, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range records {
		parsed, err := backup.NewReader(bytes.NewReader(bytes.Clone(r.Raw))).Next()
		if err != nil {
			return repository.RestoreResult{}, err
		}
		t.records[r.Key] = parsed
	}
	return repository.RestoreResult{Restored: uint64(len(records))}, nil
}

// Undelete receives the pending writes of atomic changes, which the collected log records contain too.
func (*collectingTarget) Undelete(context.Context, []backup.KeyBatch) (repository.RestoreResult, error) {
	return repository.RestoreResult{}, nil
}

// restoreInto restores a backup, and fails if any record is not restored.
func restoreInto(ctx context.Context, v *repository.Repository, m *backup.Manifest, target repository.Target) error {
	got, err := v.Restore(ctx, repository.RestoreOptions{Manifest: m, Target: target, Into: m.Space(), Now: m.Time, Done: func(int) {}})
	if err == nil && len(got.Failed) > 0 {
		return got.Failed[0].Err
	}
	return err
}

// readPoint returns a restore point's manifest, and the records that a restore sends to an empty cluster.
func readPoint(ctx context.Context, v *repository.Repository, p repository.Point) (*backup.Manifest, recordSet, error) {
	defer v.ClosePoints()
	m, err := v.OpenPoint(ctx, p)
	if err != nil {
		return nil, nil, err
	}
	target := &collectingTarget{records: make(recordSet)}
	return m, target.records, restoreInto(ctx, v, m, target)
}
