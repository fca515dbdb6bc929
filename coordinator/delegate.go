package coordinator

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/readrepair"
)

// This file lists the methods that one part of the coordinator serves by itself.

// Get reads a key's values from r replicas: see [read.Reader.Get].
func (c *Coordinator) Get(ctx context.Context, g Get) (GetResult, error) {
	return c.reader.Get(ctx, g)
}

// GetAll serves reads that have arrived together: see [read.Reader.GetAll].
func (c *Coordinator) GetAll(ctx context.Context, gets []*SharedGet, report func(ended []*SharedGet)) {
	c.reader.GetAll(ctx, gets, report)
}

// Query reads a key's value and collection items: see [read.Reader.Query].
func (c *Coordinator) Query(ctx context.Context, q Query) (QueryResult, error) {
	if q.PrecedesWrite {
		q.Options, _ = c.chooseLookup(ctx, Mutation{Options: q.Options, Key: q.Key})
	}
	return c.reader.Query(ctx, q)
}

// Count counts the items of a collection: see [read.Reader.Count].
func (c *Coordinator) Count(ctx context.Context, o Options, key kv.Key, kind kv.ItemKind) (n uint64, err error) {
	return c.reader.Count(ctx, o, key, kind)
}

// KindsOf returns the kinds of data that a key holds: see [read.Reader.KindsOf].
func (c *Coordinator) KindsOf(ctx context.Context, o Options, key kv.Key) (kinds []kv.ItemKind, err error) {
	return c.reader.KindsOf(ctx, o, key)
}

// ByScore returns members of a sorted set in the order of their scores: see [read.Reader.ByScore].
func (c *Coordinator) ByScore(ctx context.Context, q ScoreQuery) (found []ScoredMember, more bool, err error) {
	return c.reader.ByScore(ctx, q)
}

// CountScores counts the members of a sorted set within a range of scores: see [read.Reader.CountScores].
func (c *Coordinator) CountScores(ctx context.Context, q ScoreQuery) (n uint64, err error) {
	return c.reader.CountScores(ctx, q)
}

// IsLinearizableRead reports whether a read with these options is linearizable: see [read.Reader.IsLinearizableRead].
func (c *Coordinator) IsLinearizableRead(key kv.Key, o Options) bool {
	return c.reader.IsLinearizableRead(key, o)
}

// Explain reports each replica's state for a key: see [read.Reader.Explain].
func (c *Coordinator) Explain(ctx context.Context, key kv.Key, n int, timeout time.Duration) (Explanation, error) {
	return c.reader.Explain(ctx, key, n, timeout)
}

// RoundTripAcross returns the network's round-trip time to the most distant member.
func (c *Coordinator) RoundTripAcross() time.Duration { return c.pool.RoundTripAcross() }

// Survey reads all replicas of a key for read repair: see [read.Reader.Survey].
func (c *Coordinator) Survey(ctx context.Context, key kv.Key, n int) (replies []readrepair.Reply, err error) {
	return c.reader.Survey(ctx, key, n)
}

// List returns a page of the keys of a bucket: see [list.Lister.List]. The error is a [kv.Error].
func (c *Coordinator) List(ctx context.Context, l List) (ListResult, error) {
	return c.lister.List(ctx, l)
}

// FindReadQuorum selects nodes that form a read quorum of each partition of a bucket: see [list.Lister.FindReadQuorum].
func (c *Coordinator) FindReadQuorum(ctx context.Context, name string, candidates []kv.NodeID) (nodes []kv.NodeID, view uint64, err error) {
	return c.lister.FindReadQuorum(ctx, name, candidates)
}

// Admit validates a write and fills in its defaults: see [write.Writer.Admit].
func (c *Coordinator) Admit(p Put) (Put, bucket.Entry, error) {
	return c.writer.Admit(p)
}

// Run runs a procedure atomically at a replica of its key: see [home.Sequencer.Run].
func (c *Coordinator) Run(ctx context.Context, p Procedure) (reply []byte, err error) {
	if err := c.pool.AdoptSession(p.Session); err != nil {
		return nil, err
	}
	defer c.pool.RaiseToClock(p.Session)
	return c.sequencer.Run(ctx, p)
}

// CountKeys counts the keys of a bucket at their common home: see [home.Sequencer.CountKeys].
func (c *Coordinator) CountKeys(ctx context.Context, o Options, bucket string) (n uint64, ok bool, err error) {
	return c.sequencer.CountKeys(ctx, o, bucket)
}

// StartJournal makes the homes of a bucket list the written keys that have the prefix, for [Txn.ReadJournal].
func (c *Coordinator) StartJournal(ctx context.Context, id uint32, bucket, prefix string) {
	c.sequencer.StartJournal(ctx, id, bucket, prefix)
}

// StopJournal frees this node's part of a journal.
func (c *Coordinator) StopJournal(id uint32) {
	c.sequencer.StopJournal(id)
}

// ProceduresPerKey limits the procedures in flight on one key: see [home.Sequencer.ProceduresPerKey].
func (c *Coordinator) ProceduresPerKey() int {
	return c.sequencer.ProceduresPerKey()
}

// HomeOf returns the replica that is tried first as a key's home: see [home.Sequencer.HomeOf].
func (c *Coordinator) HomeOf(key kv.Key) kv.NodeID {
	return c.sequencer.HomeOf(key)
}

// ListUnstableHomes returns the partitions whose home keeps changing: see [home.Sequencer.ListUnstableHomes].
func (c *Coordinator) ListUnstableHomes() []int {
	return c.sequencer.ListUnstableHomes()
}

// ActiveEpoch returns this node's epoch as the home of a partition: see [home.Sequencer.ActiveEpoch].
func (c *Coordinator) ActiveEpoch(partition uint16) uint64 {
	return c.sequencer.ActiveEpoch(partition)
}

// TryServeForward starts a write for another node, and does not wait: see [home.Sequencer.TryServeForward].
func (c *Coordinator) TryServeForward(ctx context.Context, req message.ForwardRequest, done func(PutResult, error)) bool {
	return req.Retry != nil && req.Put.Session == nil && c.sequencer.TryServeForward(ctx, req, done)
}

// ServeRun runs a procedure for another node: see [home.Sequencer.ServeRun].
func (c *Coordinator) ServeRun(ctx context.Context, req message.RunRequest) ([]byte, error) {
	if err := c.pool.AdoptSession(req.Procedure.Session); err != nil {
		return nil, err
	}
	defer c.pool.RaiseToClock(req.Procedure.Session)
	return c.sequencer.ServeRun(ctx, req)
}

// ServeExact reads a key at its home for another node: see [home.Sequencer.ServeExact].
func (c *Coordinator) ServeExact(ctx context.Context, req message.ExactRequest) (got message.FetchReply, err error) {
	return c.sequencer.ServeExact(ctx, req)
}

// ServeDeposit keeps a long reply for a request of this node: see [home.Sequencer.ServeDeposit].
func (c *Coordinator) ServeDeposit(req message.DepositRequest) (reference []byte, err error) {
	return c.sequencer.ServeDeposit(req)
}

// Progress returns how much work this node has completed as a home: see [home.Sequencer.Progress].
func (c *Coordinator) Progress() uint64 {
	return c.sequencer.Progress()
}

// Defaults returns the cluster's defaults for requests.
func (c *Coordinator) Defaults() Defaults {
	return c.pool.Defaults
}

// BucketOf returns the properties of a key's bucket: see [fanout.Pool.BucketOf].
func (c *Coordinator) BucketOf(key kv.Key) (bucket.Entry, error) {
	return c.pool.BucketOf(key)
}

// IsDownOrAvoided reports whether a node is tried last as a home: see [fanout.Pool.IsDownOrAvoided].
func (c *Coordinator) IsDownOrAvoided(id kv.NodeID) bool {
	return c.pool.IsDownOrAvoided(id)
}

// Avoid makes requests try a node last as a home for a while: see [fanout.Pool.Avoid].
func (c *Coordinator) Avoid(id kv.NodeID) {
	c.pool.Avoid(id)
}

// Stats returns the counts of events so far: see [fanout.Pool.Stats].
func (c *Coordinator) Stats() Stats {
	return c.pool.Stats()
}

// WhatIf returns the measurements of sampled requests: see [fanout.Pool.WhatIf].
func (c *Coordinator) WhatIf(period whatif.Period) whatif.Buckets {
	return c.pool.WhatIf(period)
}

// PeerLatencies returns the estimated latency of each peer: see [fanout.Pool.PeerLatencies].
func (c *Coordinator) PeerLatencies() map[kv.NodeID]time.Duration {
	return c.pool.PeerLatencies()
}

// Close cancels all calls in flight and waits for them: see [fanout.Pool.Close].
func (c *Coordinator) Close() {
	c.pool.Close()
}

// ReadValues reads the values of those keys on which the replicas agree: see [read.Reader.ReadValues].
func (c *Coordinator) ReadValues(ctx context.Context, o Options, bucket string, reads []ValueRead) {
	c.reader.ReadValues(ctx, o, bucket, reads)
}
