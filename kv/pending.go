package kv

import "slices"

// In a linearizable bucket, every change is first committed in a single log record, which acts as a
// write-ahead log for a group of keys that can change together atomically. Only then is the change stored in
// the records of the affected keys. Until a quorum has those records, the log record lists them as pending
// writes in [Home.Due].

// Log returns the key of the log record in which changes to k are committed before they are applied. Keys
// that can change together atomically share one log record (see [Key.Group]). Any other key uses its own
// record as the log.
func (k Key) Log() Key {
	if group, ok := k.Group(); ok {
		return group
	}
	return k.Own()
}

// PendingWrite is a new version of a record, which is first committed in a log record and then stored under
// Key.
type PendingWrite struct {
	Key     Key
	Record  Record
	Encoded []byte // the canonical encoding of Record
	Blobs   []Blob // large values, stored outside Record, that the replicas may not have yet
}

// Pending returns the writes that are committed in the log record r but may not be applied to their keys yet.
func (r Record) Pending() []Due {
	if r.Home == nil {
		return nil
	}
	return r.Home.Due
}

// HasPendingFor reports whether r, the log record of key (see [Key.Log]), lists a committed but unapplied
// write of the key or of one of its collection items.
func (r Record) HasPendingFor(key Key) bool {
	if len(r.Pending()) == 0 {
		return false
	}
	log := key.Log()
	return slices.ContainsFunc(r.Pending(), func(d Due) bool { return d.Of(log).Name == key.Name })
}

// WithPending returns the log record r, stored under key, with its list of committed but unapplied writes set
// to writes. r.Home must be set, as it is after [Record.By].
//
// Values that do not fit into the list are attached to the log record as siblings, so that repairs copy them
// with it. Their contents are stored outside the record, and WithPending returns them as blobs.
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
			attachment.Kind = KindTombstone // stored as a tombstone, so that even older releases hide it from clients
			r, b.Dot = by.putSibling(r, attachment)
			attached = append(attached, b)
		}
	}
	r.Home = &home
	return r, attached
}

// IsAttachment reports whether a sibling of a log record (see [Key.Log]) holds the large value of a committed
// write that is not applied yet.
func IsAttachment(v Version) bool { return v.Value.Kind == KindTombstone && v.Value.External }

// WithoutAttachments returns the log record r without the siblings that hold the large values of its
// committed but unapplied writes.
func (r Record) WithoutAttachments() Record {
	if slices.ContainsFunc(r.Live, IsAttachment) {
		r.Set = r.Without(IsAttachment)
	}
	return r
}

// FitsLog reports whether the write is small enough to be listed in the log record that commits it (see
// [Key.Log]).
func (w *PendingWrite) FitsLog() bool { return len(w.Encoded) <= maxDueBytes }

const (
	// MaxPendingWrites is the maximum number of writes that one log record can commit. In practice, a
	// transaction exceeds its size limit in bytes before it reaches this number.
	MaxPendingWrites = maxDue
	// MaxPendingWritesOld is the maximum number of writes in one log record that a node of release 0.3 can
	// decode.
	MaxPendingWritesOld = 1 << 14
)

// LogSummary returns a stub of the key's log record (see [Key.Log]), from which a reader can tell whether a
// replica's data for key may be incomplete. The arguments before and after are the log record as read before
// and after that data. The stub has the version of after. It lists one empty pending write as a flag if the
// two copies differ in version, or if after lists an unapplied write of the key.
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

// Reissued returns r, a record of a linearizable bucket, with a new version: the epoch number and the write
// counter step. It keeps the replies stored for retries, and drops the list of pending writes.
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
