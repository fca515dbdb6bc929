package admin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Backups reads this node's partitions for a backup, and restores records from a backup. Its methods may be
// called concurrently.
//
//nolint:interfacebloat // one service answers all backup routes
type Backups interface {
	// Summarize brings partitions that this node owns up to date from their other replicas, and then returns
	// the hash tree of each.
	Summarize(ctx context.Context, partitions []uint16) ([]backup.Summary, error)
	// Snapshot is like Summarize, but also pins the current records for later calls of Read. Each result
	// contains the id of the snapshot.
	Snapshot(ctx context.Context, partitions []uint16) ([]backup.Summary, error)
	// SnapshotOrRedirect is like Snapshot, but may name a partition's home as the node to request the snapshot from.
	SnapshotOrRedirect(ctx context.Context, partitions []uint16) ([]backup.Summary, error)
	// ReadChanges returns the first page of the records in which snapshots differ from earlier states.
	ReadChanges(ctx context.Context, wants []backup.ChangeWant) (backup.ChangePage, error)
	// Release frees the snapshot with the given id in all partitions that it covers. It ignores an unknown
	// id.
	Release(snapshot uint64)
	// SetLease frees a snapshot once it has been unused for the given time, counted from now. It ignores an unknown id.
	SetLease(snapshot uint64, lease time.Duration)
	// Deletes returns how many times each bucket has been deleted. It omits buckets that were never deleted.
	Deletes() map[string]uint64
	// Read calls fn with each encoded record in the requested leaves of a partition's Merkle tree. The bytes
	// are valid until fn returns. Read slows down to give priority to client requests.
	Read(ctx context.Context, want backup.Want, fn func(record []byte) error) error
	// ReportRestore tells the cluster that a restore is in progress or, if the argument over is true, that it
	// has ended. During a restore the cluster does not garbage-collect tombstones or expired values.
	ReportRestore(over bool) error
	// IsRestoring reports whether a restore is in progress, or was interrupted less than a day ago.
	IsRestoring() bool
	// RecordRestored remembers that a backup is being restored, and ListRestored returns the recent ones.
	RecordRestored(source schema.RestoredBackup) error
	ListRestored() ([]schema.RestoredBackup, error)
	// RecordBackup remembers that a backup has been completed.
	RecordBackup(info schema.BackupInfo) error
	// Restore merges records from a backup as if they were delayed replication messages, and returns the
	// result for each. It may modify the records.
	Restore(ctx context.Context, records []BackupRecord, mode RestoreMode) []RestoreOutcome
}

// RestoreMode holds the options of a restore request.
type RestoreMode struct {
	// Deleted also brings back data that was deleted since the backup, by writing it as new versions.
	Deleted bool
	// Into, if set, is the bucket that receives the data. All data is then written as new versions.
	Into string
	// DryRun reports the results without writing anything.
	DryRun bool
	// NonAtomic lets Deleted and Into write a key in several steps.
	NonAtomic bool
}

// BackupRecord is a record from a backup that is to be restored.
type BackupRecord struct {
	Key    kv.Key
	Record kv.Record
	Blobs  []kv.Blob
	// Reap is the number of the latest tombstone garbage collection round in the record's partition at the
	// time of the backup.
	Reap uint64
	// Deletes is how many times the record's bucket had been deleted at the time of the backup.
	Deletes uint64
	// Batch is the group of records that this record is restored with. They all belong to one key, and the
	// batch gives that key's expiry and data types. It is nil unless [RestoreMode.Deleted] is set.
	Batch *backup.KeyBatch
	// Moved is true if Key names another bucket than the one that the record was saved from.
	Moved bool
}

// RestoreOutcome is the result of restoring one record.
type RestoreOutcome struct {
	Status RestoreStatus
	Err    error // the cause, if the status is RestoreFailed
	// NeedsHome is [schema.RestoreKey.NeedsHome], if the status is RestoreDeleted.
	NeedsHome bool
}

// RestoreStatus says whether a record was restored, and if not, why.
type RestoreStatus uint8

// The values of [RestoreStatus].
const (
	RestoreFailed     RestoreStatus = iota
	RestoreMerged                   // the record was merged
	RestorePresent                  // the cluster already has the record's data, or the record has no data
	RestoreDeleted                  // the cluster lacks the record's data, which may have been deleted since the backup
	RestoreSuperseded               // newer data has replaced the record's data
	RestoreExpired                  // the record's TTL has run out
)

// Time limits of the backup requests.
const (
	summarizeTimeout = 2 * time.Minute // catching up with the other replicas may transfer many records
	restoreTimeout   = time.Minute
)

func newRestoreKey(key kv.Key, err error) schema.RestoreKey {
	j := kvjson.New(key, 0, kv.Record{})
	out := schema.RestoreKey{Bucket: j.Bucket, Key: j.Key, Kind: j.Kind, Item: j.Item}
	if err != nil {
		out.Error = err.Error()
		if kvErr, ok := errors.AsType[*kv.Error](err); ok {
			out.Code = kvErr.Code
		}
	}
	return out
}

// wantParams are the query parameters with which the routes under /backup/ select partitions, or some leaves
// of their Merkle trees.
type wantParams struct {
	wants    []backup.Want
	snapshot bool
	redirect bool
	lease    time.Duration
	after    kv.Key
	node     string // this node's name, kept because describing the cluster is expensive
}

var knownWantParams = []parse.Param[wantParams]{
	{Name: paramPartition, Set: func(p *wantParams, v string) (err error) { p.wants, err = schema.ParseWants(v); return err }},
}

var knownReleaseParams = append([]parse.Param[wantParams]{
	{Name: "lease", Set: func(p *wantParams, v string) (err error) { p.lease, err = parse.Timeout(v); return err }},
}, knownWantParams...)

var knownTreeParams = append([]parse.Param[wantParams]{
	{Name: "redirect", Set: func(p *wantParams, v string) (err error) { p.redirect, err = parse.Bool(v); return err }},
	{Name: "snapshot", Set: func(p *wantParams, v string) (err error) { p.snapshot, err = parse.Bool(v); return err }},
}, knownReleaseParams...)

var knownRecordParams = append([]parse.Param[wantParams]{
	{Name: "after", Set: func(p *wantParams, v string) (err error) { p.after, err = schema.ParseAfter(v); return err }},
}, knownWantParams...)

func (s *Service) parseWantParams(x *httpd.Exchange, known []parse.Param[wantParams]) (wantParams, error) {
	p, err := parse.Query(x.Query, known)
	if err != nil {
		return p, err
	}
	cluster := s.Inspector.Cluster()
	layout := cluster.Layout
	p.node = cluster.Node
	if layout == nil {
		return p, httpd.NotReady("this node has no layout yet: wait until it has joined a cluster, or try another node")
	}
	for _, w := range p.wants {
		if w.Partition >= len(layout.Partitions) {
			return p, httpd.BadRequest(fmt.Sprintf("partition %d does not exist: use 0 to %d", w.Partition, len(layout.Partitions)-1))
		}
	}
	if len(p.wants) == 0 {
		return p, httpd.BadRequest("missing parameter partition: add a list such as partition=3,17")
	}
	return p, nil
}

// getBackupTrees brings the requested partitions up to date from their other replicas, and responds with
// their hash trees.
func (s *Service) getBackupTrees(x *httpd.Exchange) error {
	params, err := s.parseWantParams(x, knownTreeParams)
	if err != nil {
		return err
	}
	if params.lease > 0 && !params.snapshot {
		return httpd.BadRequest("lease applies only to a snapshot: add snapshot=true, or remove lease")
	}
	partitions := make([]uint16, len(params.wants))
	for i, w := range params.wants {
		partitions[i] = uint16(w.Partition)
	}
	ctx, cancel := x.WithTimeout(summarizeTimeout)
	defer cancel()
	out := schema.BackupTrees{Node: params.node, HashVersion: merkle.HashVersion, Deletes: s.Backups.Deletes()}
	summarize := s.Backups.Summarize
	if params.snapshot && params.redirect {
		summarize = s.Backups.SnapshotOrRedirect
	} else if params.snapshot {
		summarize = s.Backups.Snapshot
	}
	summaries, err := summarize(ctx, partitions)
	if err != nil {
		return err
	}
	var tree []byte
	for i := range summaries {
		l := &summaries[i]
		if params.lease > 0 {
			s.Backups.SetLease(l.Snapshot, params.lease)
		}
		tree = merkle.AppendTree(tree[:0], &l.Tree)
		out.Partitions = append(out.Partitions, schema.PartitionTree{
			Partition: l.Partition, Reap: l.Reap, Tree: bytes.Clone(tree),
			Unreachable: l.Unreachable, EarlierOwners: append([]string{}, l.Preceding...),
			Snapshot: l.Snapshot, Unsettled: l.Unsettled, NoQuorum: l.NoQuorum, Home: l.Home, UnreadN: l.Unread.N.All(),
			NoQuorumN: l.NoQuorumN.All(),
		})
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// releaseSnapshots frees the backup snapshots that the request names. Each value of the query parameter
// "partition" carries a snapshot id along with the partition number. With a lease, it frees them only when that expires.
func (s *Service) releaseSnapshots(x *httpd.Exchange) error {
	params, err := s.parseWantParams(x, knownReleaseParams)
	if err != nil {
		return err
	}
	for _, w := range params.wants {
		if params.lease > 0 {
			s.Backups.SetLease(w.Snapshot, params.lease)
		} else {
			s.Backups.Release(w.Snapshot)
		}
	}
	x.RespondJSON(fasthttp.StatusOK, struct{}{})
	return nil
}

// typeRecords is the content type of a stream of backup records.
const typeRecords = "application/octet-stream"

// getBackupRecords streams the records of the requested partitions. Each record is preceded by a line that
// identifies it.
func (s *Service) getBackupRecords(x *httpd.Exchange) error {
	params, err := s.parseWantParams(x, knownRecordParams)
	if err != nil {
		return err
	}
	first := &params.wants[0]
	if first.After = params.after; first.After != (kv.Key{}) && (len(first.Leaves) == 0 || first.Leaves[0] != first.After.Leaf()) {
		return httpd.BadRequest("the key in the parameter after must belong to the first requested leaf")
	}
	x.RespondStream(fasthttp.StatusOK, typeRecords, httpd.ChunkedLength, func(w io.Writer) error {
		for _, want := range params.wants {
			if err := s.Backups.Read(s.Server.BaseContext(), want, func(record []byte) error { _, err := w.Write(record); return err }); err != nil {
				return err
			}
		}
		return nil
	})
	return nil
}

// recordBackup handles the notice that a backup has been completed.
func (s *Service) recordBackup(x *httpd.Exchange) error {
	var info schema.BackupInfo
	if err := readObject(x, &info, backupInfoExample); err != nil {
		return err
	}
	if info.Time.IsZero() {
		return httpd.BadRequest("missing field \"time\": send JSON such as " + backupInfoExample)
	}
	info.Previous = nil // ignore the client's value: the node knows the time of the previous backup
	if err := s.Backups.RecordBackup(info); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, info)
	return nil
}

const backupInfoExample = `{"time": "2026-12-20T03:00:00Z", "whole": true}`

var knownRestoreParams = []parse.Param[RestoreMode]{
	{Name: "dry_run", Set: func(m *RestoreMode, v string) (err error) { m.DryRun, err = parse.Bool(v); return err }},
	{Name: "into", Set: func(m *RestoreMode, v string) error { m.Into = v; return kv.Key{Bucket: v, Name: "-"}.Validate() }},
}

// restoreRecords restores the backup records in the request body, and responds with their outcomes.
func (s *Service) restoreRecords(x *httpd.Exchange) error {
	mode, err := parse.Query(x.Query, knownRestoreParams)
	if err != nil {
		return err
	}
	body, err := x.ReadBody(backup.MaxRestoreBytes)
	if err != nil {
		return err
	}
	head, records, err := parseRestoreBody(body)
	if err != nil {
		return httpd.BadRequest("the body must be a header line followed by backup records: " + err.Error())
	}
	mode.Deleted, mode.NonAtomic = len(head.Undelete) > 0, head.NonAtomic
	if mode.Into != "" && !mode.Deleted && len(records) > 0 {
		return httpd.BadRequest("into needs the records in batches: list them in the header line's field undelete")
	}
	if err := checkRestoreLinks(s.Buckets.Table(), records, mode); err != nil {
		return err
	}
	wasRestoring := s.Backups.IsRestoring()
	// Tombstone garbage collection must pause before any record is merged.
	if !mode.DryRun {
		if err := s.noteRestore(head); err != nil {
			return err
		}
	}
	ctx, cancel := x.WithTimeout(restoreTimeout)
	defer cancel()
	outcomes := s.Backups.Restore(ctx, records, mode)
	out := summarizeOutcomes(records, outcomes)
	out.WasRestoring = wasRestoring
	if mode.DryRun && len(records) == 0 {
		if out.Sources, err = s.Backups.ListRestored(); err != nil {
			return err
		}
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// checkRestoreLinks refuses a request that could only merge the records of a linked bucket.
func checkRestoreLinks(t bucket.Table, records []BackupRecord, mode RestoreMode) error {
	if mode.Deleted || mode.Into != "" {
		return nil
	}
	for i := range records {
		if err := t.CheckFeatures(records[i].Key.Bucket, bucket.MergingRestore); err != nil {
			return err
		}
	}
	return nil
}

// maxSourceBytes limits the names in a [schema.RestoredBackup], which the node stores. It allows for a percent-encoded key.
const maxSourceBytes = 4 * kv.MaxKeyBytes

func (s *Service) noteRestore(head schema.RestoreHeader) error {
	if r := head.Source; r != nil {
		if len(r.Cluster)+len(r.ID)+len(r.Bucket)+len(r.Prefix)+len(r.Key) > maxSourceBytes {
			return httpd.BadRequest(fmt.Sprintf("the names in the field source are too long: send at most %d bytes", maxSourceBytes))
		}
		if err := s.Backups.RecordRestored(*r); err != nil {
			return err
		}
	}
	return s.Backups.ReportRestore(head.Finished)
}

func summarizeOutcomes(records []BackupRecord, outcomes []RestoreOutcome) schema.RestoreResult {
	out := schema.RestoreResult{Changed: []schema.RestoreKey{}}
	for i, f := range outcomes {
		switch f.Status {
		case RestoreMerged:
			out.Restored++
		case RestorePresent:
			out.Present++
		case RestoreDeleted:
			key := newRestoreKey(records[i].Key, nil)
			key.NeedsHome = f.NeedsHome
			out.Deleted = append(out.Deleted, key)
		case RestoreSuperseded:
			out.Changed = append(out.Changed, newRestoreKey(records[i].Key, nil))
		case RestoreExpired:
			out.Expired++
		default:
			out.Failed = append(out.Failed, newRestoreKey(records[i].Key, f.Err))
		}
	}
	return out
}

func parseRestoreBody(body []byte) (head schema.RestoreHeader, out []BackupRecord, err error) {
	first, rest, _ := bytes.Cut(body, []byte("\n"))
	if err := json.Unmarshal(first, &head); err != nil {
		return head, nil, err
	}
	for records := backup.NewReader(bytes.NewReader(rest)); ; {
		r, err := records.Next()
		if errors.Is(err, io.EOF) {
			return head, out, assignBatches(out, head.Undelete)
		}
		if err != nil {
			return head, nil, err
		}
		out = append(out, BackupRecord{
			Key: r.Key, Record: r.Record, Blobs: r.Blobs, Reap: head.Reap[r.Partition], Deletes: head.Deletes[r.Key.Bucket],
		})
	}
}

// assignBatches links each record to the description of its key (a [backup.KeyBatch]), if the request has
// such descriptions. Each batch must cover consecutive records of one key.
func assignBatches(records []BackupRecord, batches []backup.KeyBatch) error {
	if len(batches) == 0 {
		return nil
	}
	for i := range batches {
		b := &batches[i]
		if b.Count < 1 || b.Count > len(records) {
			return fmt.Errorf("batch %d has a count of %d, but %d records are left", i, b.Count, len(records))
		}
		for n := range b.Count {
			if records[n].Key.Own() != records[0].Key.Own() {
				return fmt.Errorf("batch %d has records of more than one key", i)
			}
			records[n].Batch = b
		}
		records = records[b.Count:]
	}
	if len(records) > 0 {
		return fmt.Errorf("%d records belong to no batch", len(records))
	}
	return nil
}
