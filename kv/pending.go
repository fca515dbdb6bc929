package kv

import "slices"

// A linearizable bucket changes keys in two steps, as with a write-ahead log:
//
//   - The change is committed by writing one record, called the log record. Keys that can change together
//     atomically share a log record.
//   - The change is then applied to each affected key.
//
// Until a quorum has finished the second step, the log record keeps the writes in [Home.Due]. They are called
// pending writes.

// Log returns the key of the record that serves as k's transaction log. In a linearizable bucket, a change is
// first committed to that record, and then applied to k. Keys that can change together atomically share one
// log (see [Key.Group]). Any other key is its own log.
func (k Key) Log() Key {
	if group, ok := k.Group(); ok {
		return group
	}
	return k.Own()
}

// PendingWrite is one write of a transaction in a linearizable bucket: it stores Record under Key. The write
// is first committed to a write-ahead log (see [Key.Log]), and applied to Key afterward.
type PendingWrite struct {
	Key     Key
	Record  Record
	Encoded []byte // the canonical encoding of Record
	Blobs   []Blob // large values, stored outside Record, that the replicas may not have yet
}

// Pending returns the writes in r, a record that serves as a write-ahead log (see [Key.Log]). These writes
// are committed, but some of them might not have reached their keys yet.
func (r Record) Pending() []Due {
	if r.Home == nil {
		return nil
	}
	return r.Home.Due
}

// HasPendingFor reports whether a committed write to key, or to one of its collection items, may not have
// been applied yet. r must be the record that serves as the key's transaction log (see [Key.Log]).
func (r Record) HasPendingFor(key Key) bool {
	if len(r.Pending()) == 0 {
		return false
	}
	log := key.Log()
	return slices.ContainsFunc(r.Pending(), func(d Due) bool { return d.Of(log).Name == key.Name })
}

// WithPending puts the writes of a transaction into r, the record that serves as the transaction's log (see
// [Key.Log]). They replace the writes that r held before. The argument key is r's own key. r must already
// have its new version from [Record.By].
//
// A value that is too large to embed is attached to r as a hidden sibling, so that repairs copy it together
// with r. The bytes of such values are returned in attached, and must be stored outside the record.
func (r Record) WithPending(key Key, writes []PendingWrite, by Author) (log Record, attached []Blob) {
	home := *r.Home
	home.Due = make([]Due, len(writes))
	for i := range writes {
		w := &writes[i]
		home.Due[i] = Due{Item: Item{Kind: w.Key.Kind, Name: w.Key.Item}, Record: w.Encoded}
		if w.Key.Name != key.Name {
			home.Due[i].Name = w.Key.Name
		}
		for _, b := range w.Blobs {
			if home.Due[i].Value == nil && len(b.Data) <= maxDueBytes {
				home.Due[i].Value = b.Data
				continue
			}
			attachment := ValueOf(b.Data)
			// The large value is stored as a sibling of the transaction log's record, but clients must not
			// see it there. Mark it as a tombstone, because all releases, even old ones, hide tombstones.
			attachment.Kind = KindTombstone
			r, b.Dot = by.putSibling(r, attachment)
			attached = append(attached, b)
		}
	}
	r.Home = &home
	return r, attached
}

// IsAttachment reports whether v is a large value that a transaction has stored in its log. Such a value is a
// hidden sibling of the log's record. See [Record.WithPending].
func IsAttachment(v Version) bool { return v.Value.Kind == KindTombstone && v.Value.External }

// WithoutAttachments returns r without the large values that [Record.WithPending] has attached to it as
// hidden siblings.
func (r Record) WithoutAttachments() Record {
	if slices.ContainsFunc(r.Live, IsAttachment) {
		r.Set = r.Without(IsAttachment)
	}
	return r
}

// FitsLog reports whether the write's encoded record is small enough to be embedded in a write-ahead log
// record (see [Key.Log]).
func (w *PendingWrite) FitsLog() bool { return len(w.Encoded) <= maxDueBytes }

const (
	// MaxPendingWrites is the maximum number of writes in one transaction of a linearizable bucket. In
	// practice, a transaction exceeds its size limit in bytes before it reaches this number.
	MaxPendingWrites = maxDue
	// MaxPendingWritesOld is the largest number of writes in one transaction that a node of release 0.3 can
	// decode.
	MaxPendingWritesOld = 1 << 14
)

// LogSummary lets a reader detect that it may have seen only part of a transaction. A replica reads the key's
// transaction log ([Key.Log]) before and after it reads the data, and passes both copies. The data may be
// incomplete if the log changed in between, or if the log still holds an unapplied write of the key.
//
// The result is a stub record that carries the log's version. If the data may be incomplete, [Record.Pending]
// of the stub returns one empty entry.
func LogSummary(key Key, before, after Record) Record {
	changed := before.Home.compare(after.Home) != 0
	if after.Home == nil && !changed {
		return Record{}
	}
	summary := &Home{Number: 1, Step: 1}
	if after.Home != nil {
		summary.Number, summary.Step = after.Home.Number, after.Home.Step
	}
	if changed || after.HasPendingFor(key) {
		summary.Due = []Due{{}}
	}
	return Record{Home: summary}
}

// CompareVersions orders two records of a linearizable bucket by their versions (see [Home]). A record
// without such a version comes first.
func CompareVersions(a, b Record) int { return a.Home.compare(b.Home) }

// Reissued returns r, a record of a linearizable bucket, with the same data under a new version. The version
// consists of an epoch (number) and a sequence number within it (step). Replies that r stores for retries are
// kept, and its list of unapplied transaction writes is dropped.
func (r Record) Reissued(number, step uint64) Record {
	next := Home{Number: number, Step: step}
	if r.Home != nil {
		next.Answers, next.Dropped = r.Home.Answers, r.Home.Dropped
	}
	r.Home = &next
	return r
}

// SameDataAs reports whether r, a record of a linearizable bucket, holds the same data as old. It ignores the
// [Home] metadata: the version, the replies stored for retries, and the pending writes.
func (r Record) SameDataAs(old Record) bool {
	return r.Home != nil && old.Clock.Dominates(r.Clock) && equalNotes(r.Notes, old.Notes) &&
		slices.EqualFunc(r.Live, old.Live, func(a, b Version) bool { return a.Dot == b.Dot })
}
