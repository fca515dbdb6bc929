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
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Backups reads what this node owns for backups, and restores them. Its methods may be
// called concurrently.
type Backups interface {
	// Look merges partitions that this node owns from their other owners, and returns what
	// it has of them then.
	Look(ctx context.Context, partitions []uint16) ([]backup.Look, error)
	// Snapshot is like Look, but keeps the records as they are for Read, under [backup.Look.Snapshot].
	Snapshot(ctx context.Context, partitions []uint16) ([]backup.Look, error)
	// Release frees a snapshot, for all its partitions. It ignores an unknown id.
	Release(snapshot uint64)
	// Deletes returns how often buckets were deleted, without those that never were.
	Deletes() map[string]uint64
	// Read calls fn with all records of some leaves, as [backup.AppendSent] writes them. What fn is given
	// is valid until it returns. It gives way to clients.
	Read(ctx context.Context, want backup.Want, fn func(record []byte) error) error
	// Restoring says that a backup is being restored, or that this is over. Meanwhile the cluster
	// removes no deletes and no expired values for good.
	Restoring(over bool) error
	// Made takes note of a backup that is complete.
	Made(info schema.BackupMade) error
	// Restore merges records of a backup as what comes late, and says what became of each.
	// If deleted is set, it also writes the data that was deleted since, as new versions.
	Restore(ctx context.Context, records []Late, deleted bool) []Fate
}

// Late is a record that comes from a backup.
type Late struct {
	Key     kv.Key
	Record  kv.Record
	Blobs   []kv.Blob
	Reap    uint64 // the reap number of its partition when it was read
	Deletes uint64 // how often its bucket had been deleted then
	// Batch describes the key of the record. Consecutive records of one batch share it. It is
	// nil if the sender gave none.
	Batch *backup.KeyBatch
}

// Fate is what became of a record of a backup.
type Fate struct {
	What LateFate
	Err  error // of LateFailed
}

// LateFate names a fate.
type LateFate uint8

// The fates.
const (
	LateFailed   LateFate = iota
	LateRestored          // it was merged
	LateThere             // the cluster has its data, or it holds none
	LateDeleted           // it is not there, and may have been deleted since
	LateChanged           // newer data has taken its place
	LateExpired           // its TTL has run out
)

// Bounds of what is asked for and sent at once.
const (
	summarizeTimeout = 2 * time.Minute // merging may move many records
	restoreTimeout   = time.Minute
)

func newRestoreKey(key kv.Key, err error) schema.RestoreKeyJSON {
	j := kvjson.New(key, 0, kv.Record{})
	out := schema.RestoreKeyJSON{Bucket: j.Bucket, Key: j.Key, Kind: j.Kind, Item: j.Item}
	if err != nil {
		out.Error = err.Error()
		if reply, ok := errors.AsType[*kv.Error](err); ok {
			out.Code = reply.Code
		}
	}
	return out
}

// wantParams are those of /backup/look and /backup/records: partitions, each with its
// leaves or with all.
type wantParams struct {
	wants    []backup.Want
	snapshot bool
}

var knownWantParams = []parse.Param[wantParams]{
	{Name: paramPartition, Set: func(p *wantParams, v string) (err error) { p.wants, err = schema.ParseWants(v); return err }},
}

var knownTreeParams = append([]parse.Param[wantParams]{
	{Name: "snapshot", Set: func(p *wantParams, v string) (err error) { p.snapshot, err = parse.Bool(v); return err }},
}, knownWantParams...)

func (s *Service) parseWantParams(x *httpd.Exchange, known []parse.Param[wantParams]) (wantParams, error) {
	p, err := parse.Query(x.Query, known)
	if err != nil {
		return p, err
	}
	layout := s.Inspector.Cluster().Layout
	if layout == nil {
		return p, httpd.NotReady("this node knows no layout yet, and so no partitions")
	}
	for _, w := range p.wants {
		if w.Partition >= len(layout.Partitions) {
			return p, httpd.BadRequest(fmt.Sprintf("there is no partition %d: the last one is %d", w.Partition, len(layout.Partitions)-1))
		}
	}
	if len(p.wants) == 0 {
		return p, httpd.BadRequest("name partitions, as partition=3,17")
	}
	return p, nil
}

// getBackupTrees answers with what this node has of partitions, after merging them.
func (s *Service) getBackupTrees(x *httpd.Exchange) error {
	params, err := s.parseWantParams(x, knownTreeParams)
	if err != nil {
		return err
	}
	partitions := make([]uint16, len(params.wants))
	for i, w := range params.wants {
		partitions[i] = uint16(w.Partition)
	}
	ctx, cancel := x.WithTimeout(summarizeTimeout)
	defer cancel()
	out := schema.LookJSON{Node: s.Inspector.Cluster().Node, Hashes: merkle.HashVersion, Deletes: s.Backups.Deletes()}
	summarize := s.Backups.Look
	if params.snapshot {
		summarize = s.Backups.Snapshot
	}
	summaries, err := summarize(ctx, partitions)
	if err != nil {
		return err
	}
	for _, l := range summaries {
		out.Partitions = append(out.Partitions, schema.PartitionLookJSON{
			Partition: l.Partition, Reap: l.Reap, Tree: merkle.AppendTree(nil, &l.Tree), Away: l.Away, Before: append([]string{}, l.Before...),
			Snapshot: l.Snapshot, Unsettled: l.Unsettled, NoQuorum: l.NoQuorum,
		})
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// releaseSnapshots frees the snapshots that the partitions name.
func (s *Service) releaseSnapshots(x *httpd.Exchange) error {
	params, err := s.parseWantParams(x, knownWantParams)
	if err != nil {
		return err
	}
	for _, w := range params.wants {
		s.Backups.Release(w.Snapshot)
	}
	x.RespondJSON(fasthttp.StatusOK, struct{}{})
	return nil
}

// typeRecords is that of records as backups hold them.
const typeRecords = "application/octet-stream"

// getBackupRecords answers with records, each behind a line that names it.
func (s *Service) getBackupRecords(x *httpd.Exchange) error {
	params, err := s.parseWantParams(x, knownWantParams)
	if err != nil {
		return err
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

// recordBackup takes note of a backup that is complete.
func (s *Service) recordBackup(x *httpd.Exchange) error {
	var info schema.BackupMade
	if err := readObject(x, &info, backupInfoExample); err != nil {
		return err
	}
	if info.Time.IsZero() {
		return httpd.BadRequest("say when the backup was made: " + backupInfoExample)
	}
	info.Before = nil // which the node knows
	if err := s.Backups.Made(info); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, info)
	return nil
}

const backupInfoExample = `{"time": "2026-12-20T03:00:00Z", "whole": true}`

// restoreRecords merges records of a backup.
func (s *Service) restoreRecords(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	body, err := x.ReadBody(s.Server.Limits().HeldBytes)
	if err != nil {
		return err
	}
	head, records, err := parseRestoreBody(body)
	if err != nil {
		return httpd.BadRequest("the body is none of a backup: " + err.Error())
	}
	if err := s.Backups.Restoring(head.Over); err != nil { // before anything is merged
		return err
	}
	ctx, cancel := x.WithTimeout(restoreTimeout)
	defer cancel()
	out := schema.RestoredJSON{Changed: []schema.RestoreKeyJSON{}}
	for i, f := range s.Backups.Restore(ctx, records, head.Deleted || len(head.Undelete) > 0) {
		switch f.What {
		case LateRestored:
			out.Restored++
		case LateThere:
			out.There++
		case LateDeleted:
			out.Deleted = append(out.Deleted, newRestoreKey(records[i].Key, nil))
		case LateChanged:
			out.Changed = append(out.Changed, newRestoreKey(records[i].Key, nil))
		case LateExpired:
			out.Expired++
		default:
			out.Failed = append(out.Failed, newRestoreKey(records[i].Key, f.Err))
		}
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

func parseRestoreBody(body []byte) (head schema.RestoreHead, out []Late, err error) {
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
		out = append(out, Late{
			Key: r.Key, Record: r.Record, Blobs: r.Blobs, Reap: head.Reap[r.Partition], Deletes: head.Deletes[r.Key.Bucket],
		})
	}
}

// assignBatches gives each record its batch, if the request has batches.
func assignBatches(records []Late, batches []backup.KeyBatch) error {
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
