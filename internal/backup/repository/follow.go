package repository

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/deadline"
)

// ChangeSource is a cluster to follow. Its methods are safe for concurrent use with different partitions. Each returns in bounded
// time if a node stops responding.
type ChangeSource interface {
	// GroupPartitions divides partitions into batches that depend on one node each.
	GroupPartitions(partitions []int) [][]int
	// TrySnapshot is like [Source.Snapshot], but does not wait for a fault to end. With an error, it still returns the snapshots that
	// it got, and release.
	TrySnapshot(ctx context.Context, partitions []int) (summaries []backup.Summary, release func(), err error)
	// ReadChanges calls fn sequentially with the changed and removed records. It returns the leaves that must be read whole instead.
	ReadChanges(ctx context.Context, wants []backup.ChangeWant, fn func(backup.Record) error) (whole []backup.Want, err error)
	// Read is [Source.Read].
	Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) error
	// FetchCatalog returns the cluster's current catalog.
	FetchCatalog(ctx context.Context) (backup.Catalog, error)
}

// FollowOptions configures [Repository.Follow]. All fields but Now are required. The callbacks may run concurrently.
type FollowOptions struct {
	Source  ChangeSource
	Cluster string        // the cluster's ID
	Every   time.Duration // time between the starts of two passes
	// Now reads the cluster's clock. If it is nil, the local clock is used.
	Now func() time.Time
	// CreateBackup backs up the cluster with the given values for the options Chain and Full.
	CreateBackup func(ctx context.Context, chain *backup.Link, full bool) (*backup.Manifest, error)

	OnBackup func(*backup.Manifest)
	OnPoint  func(PointReport)
	// OnError receives the failures after which the follower continues.
	OnError func(error)
}

// PointReport describes a restore point that has just been stored.
type PointReport struct {
	Time        time.Time `json:"time"`
	Oldest      time.Time `json:"oldest"`
	Records     int       `json:"records"`
	WholeLeaves int       `json:"whole_leaves"`
	Bytes       uint64    `json:"bytes"`
	Lagging     int       `json:"lagging_partitions"`
	// Unreachable and Gaps say what the point may lack, as for a [backup.Manifest].
	Unreachable map[string]int `json:"away,omitempty"`
	Gaps        backup.Gaps    `json:"gaps,omitempty"`
}

const (
	// lastPointTimeout limits the work after a follower was asked to stop. Kubernetes kills a process after 30 seconds by default.
	lastPointTimeout = 25 * time.Second
	// chainCheckInterval is how often a follower checks that its backup still exists, and whether a fold is due.
	chainCheckInterval = 10 * time.Minute
	chainIDLength      = 12
	// restartDelay is the time between two attempts to replace a chain.
	restartDelay = 5 * time.Second
)

// Follow stores restore points until ctx ends, and then a last one. It returns nil if that point has every write that was
// acknowledged before ctx ended. Each call writes a chain of its own, so several followers can share a repository without a lock.
func (v *Repository) Follow(ctx context.Context, o FollowOptions) error {
	if v.Key != nil && len(v.Key.identities) == 0 {
		return fmt.Errorf("%w, and a follower must read its own files: pass the private key with --key-file", ErrKey)
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	// The work continues for a while after ctx has ended, to store the last point.
	work, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	var timer sync.WaitGroup
	defer timer.Wait()
	defer cancel(nil)
	timer.Go(func() {
		select {
		case <-ctx.Done():
			_ = deadline.Sleep(work, lastPointTimeout)
			cancel(errNoLastPoint)
		case <-work.Done():
		}
	})
	base, err := v.beginChain(ctx, o)
	if isChainBroken(err) {
		o.OnError(fmt.Errorf("starting over with a full backup: %w", err))
		base, err = o.CreateBackup(ctx, newChain(), true)
	}
	for err == nil {
		o.OnBackup(base)
		if err = v.followChain(work, ctx, o, base); !isChainBroken(err) && !errors.Is(err, errRetired) {
			break
		}
		base, err = v.replaceChain(work, o, base, err)
	}
	return err
}

func newChain() *backup.Link { return &backup.Link{Chain: rand.Text()[:chainIDLength]} }

// replaceChain stores the first backup of a chain that replaces the one of old. It tries until ctx ends.
func (v *Repository) replaceChain(ctx context.Context, o FollowOptions, old *backup.Manifest, cause error) (*backup.Manifest, error) {
	o.OnError(fmt.Errorf("starting over with a new backup: %w", cause))
	for {
		var base *backup.Manifest
		var err error
		if isChainBroken(cause) {
			err = v.NoteDamage(ctx, old)
		}
		if err == nil {
			base, err = o.CreateBackup(ctx, newChain(), false)
		}
		if err == nil || IsUsageError(err) {
			return base, err
		}
		if o.OnError(err); deadline.Sleep(ctx, restartDelay) != nil {
			return nil, context.Cause(ctx)
		}
	}
}

func isChainBroken(err error) bool { return IsLost(err) || errors.Is(err, errPruned) }

// beginChain stores the first backup of a new chain. If the repository's latest data is in a chain, that needs no read of the cluster.
func (v *Repository) beginChain(ctx context.Context, o FollowOptions) (*backup.Manifest, error) {
	_, err := v.findLatest(ctx, func(*backup.Manifest) bool { return true })
	if err != nil && !errors.Is(err, ErrNoBackup) { // detects a key that does not fit the repository
		return nil, err
	}
	generation, err := v.loadGeneration(ctx)
	if err != nil {
		return nil, err
	}
	h, err := v.LoadHistory(ctx)
	if err != nil {
		return nil, err
	}
	p, found := h.findChainStart()
	if !found || p.base.Chain == nil || p.base.Generation < generation || p.Ended.After(o.Now().Add(time.Second)) {
		return o.CreateBackup(ctx, newChain(), false)
	}
	if p.base.Cluster != o.Cluster {
		return nil, ErrOtherCluster
	}
	if err := h.CheckPoint(p, EndOfTime); IsLost(err) {
		return nil, err
	}
	return v.foldPoint(ctx, p, newChain())
}

// followChain runs passes until the chain is found broken or retired, or until stop has ended and the last point is stored.
func (v *Repository) followChain(ctx, stop context.Context, o FollowOptions, base *backup.Manifest) error {
	ctx, cancel := context.WithCancelCause(ctx)
	f := newFollower(v, o, base)
	defer f.tasks.Wait()
	defer cancel(nil)
	running, finish := context.WithCancel(ctx)
	defer finish()
	defer context.AfterFunc(stop, finish)()
	f.tasks.Go(func() {
		if err := f.maintainChain(running, base); isChainBroken(err) {
			cancel(err)
		}
	})
	if err := f.loadTrees(ctx, base); err != nil {
		return err
	}
	for running.Err() == nil {
		if err := f.runPacedPass(ctx, running, o.Every); err != nil {
			return err
		}
	}
	// A planned switch promotes the last point, so it must rank above every backup that was taken meanwhile.
	if start, err := v.ChooseStart(ctx, o.Now); err != nil && ctx.Err() == nil {
		f.OnError(err)
	} else if start.After(f.clock) {
		f.clock = start
	}
	for stopped := f.readClock(); ctx.Err() == nil; {
		if err := f.runPacedPass(ctx, ctx, lastPointRetry); err != nil || !f.storedUntil.Before(stopped) {
			return err
		}
	}
	return context.Cause(ctx)
}

// lastPointRetry is the time between the starts of two attempts at the last restore point.
const lastPointRetry = 250 * time.Millisecond

var errNoLastPoint = errors.New("stopped without a last restore point of all partitions: see starling status and starling backup list")

// runPacedPass runs a pass, and then waits until the interval is over or waiting ends. It fails only if the chain is retired.
func (f *follower) runPacedPass(ctx, waiting context.Context, interval time.Duration) error {
	began := time.Now()
	if err := f.runPass(ctx, interval); errors.Is(err, errRetired) {
		return err
	} else if err != nil && ctx.Err() == nil {
		f.OnError(err)
	}
	_ = deadline.Sleep(waiting, interval-time.Since(began))
	return nil
}

// maintainChain folds the chain when that is due, while the passes continue. It returns when ctx ends or the chain is broken.
func (f *follower) maintainChain(ctx context.Context, base *backup.Manifest) error {
	foldedAt, foldedBytes := time.Now(), uint64(0)
	for deadline.Sleep(ctx, chainCheckInterval) == nil {
		bytes, number := f.storedBytes.Load(), f.storedSegments.Load()
		err := f.repo.checkBackupExists(ctx, base.ID)
		if err == nil && number > base.Chain.Number && backup.IsFoldDue(time.Since(foldedAt), bytes-foldedBytes, base.Bytes) {
			var folded *backup.Manifest
			if folded, err = f.repo.foldChain(ctx, base, number); err == nil {
				base, foldedAt, foldedBytes = folded, time.Now(), bytes
				f.OnBackup(base)
			}
		}
		if isChainBroken(err) {
			return err
		}
		if err != nil && ctx.Err() == nil {
			f.OnError(fmt.Errorf("fold the restore points into a backup: %w", err))
		}
	}
	return ctx.Err()
}

func (v *Repository) checkBackupExists(ctx context.Context, id string) error {
	all, err := v.listManifests(ctx)
	if err == nil && !slices.ContainsFunc(all, func(f File) bool { return idOf(f.Name) == id }) {
		return fmt.Errorf("%w: the manifest of backup %s, on which the restore points build", ErrNoFile, id)
	}
	return err
}

// foldChain folds base and its segments up to the given number into a backup within the same chain.
func (v *Repository) foldChain(ctx context.Context, base *backup.Manifest, number uint64) (*backup.Manifest, error) {
	chains, err := v.listSegments(ctx, base.Chain.Chain)
	if err != nil {
		return nil, err
	}
	segments, count := History{chains: chains}.findSuccessors(base), int(number-base.Chain.Number)
	if len(segments) < count {
		return nil, fmt.Errorf("%w: a segment after backup %s is missing", backup.ErrDamaged, base.ID)
	}
	return v.foldPoint(ctx, newPoint(ListEntry{Manifest: base}, segments[:count]), new(segments[count-1].Link))
}
