package kv

import "slices"

// In a linearizable bucket (one with homes), every change is first committed in one record, the log record of
// the key's group. Only then is it stored in the data records that it affects. Until a quorum has those, the
// log record lists them as pending writes in [Home.Due].

// Log returns the key of the log record that commits changes to k. That is the key which represents k's
// group, or k's own record if k is in no group.
func (k Key) Log() Key {
	if group, ok := k.Group(); ok {
		return group
	}
	return k.Own()
}

// PendingWrite is a new version of a data record.
type PendingWrite struct {
	Key     Key
	Record  Record
	Encoded []byte // the canonical encoding of Record
	Blobs   []Blob // the external values of Record that the replicas may not have yet
}

// Pending returns the pending writes that the log record r lists.
func (r Record) Pending() []Due {
	if r.Home == nil {
		return nil
	}
	return r.Home.Due
}

// HasPendingFor reports whether r, the log record of key, lists a write of the key or of one of its items.
func (r Record) HasPendingFor(key Key) bool {
	if len(r.Pending()) == 0 {
		return false
	}
	log := key.Log()
	return slices.ContainsFunc(r.Pending(), func(d Due) bool { return d.Of(log).Name == key.Name })
}

// WithPending returns r, the log record under key, with the given pending writes. A home must just have
// written r. Values that do not fit into the list become attachments: external siblings of the log
// record, which repairs copy with it. WithPending returns their contents.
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
			attachment.Kind = KindTombstone // older releases also never return the contents of a tombstone to clients
			r, b.Dot = by.putSibling(r, attachment)
			attached = append(attached, b)
		}
	}
	r.Home = &home
	return r, attached
}

// IsAttachment reports whether a sibling of a log record holds the value of a pending write.
func IsAttachment(v Version) bool { return v.Value.Kind == KindTombstone && v.Value.External }

// WithoutAttachments returns the log record r without the values of its pending writes.
func (r Record) WithoutAttachments() Record {
	if slices.ContainsFunc(r.Live, IsAttachment) {
		r.Set = r.Without(IsAttachment)
	}
	return r
}

// FitsLog reports whether the write is small enough to be listed in a log record.
func (w *PendingWrite) FitsLog() bool { return len(w.Encoded) <= maxDueBytes }

const (
	// MaxPendingWrites is the maximum number of writes that a log record can list. A transaction reaches its
	// size limit in bytes first.
	MaxPendingWrites = maxDue
	// MaxPendingWritesOld is the maximum number of pending writes that a node of release 0.3 can decode.
	MaxPendingWritesOld = 1 << 14
)

// LogSummary condenses the log record of key for a reader. A replica reads the log record both before and
// after the key's data, and passes both copies. The summary has the log record's version. It lists a pending
// write if the data may be incomplete, because the log record lists a write of the key or has changed between
// the two reads.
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

// CompareVersions orders two records by the versions that homes gave them. A record that no home wrote comes first.
func CompareVersions(a, b Record) int { return a.Home.compare(b.Home) }

// Reissued returns r with the home version (number, step). It keeps the stored replies and drops the pending
// writes.
func (r Record) Reissued(number, step uint64) Record {
	next := Home{Number: number, Step: step}
	if r.Home != nil {
		next.Answers, next.Dropped = r.Home.Answers, r.Home.Dropped
	}
	r.Home = &next
	return r
}

// SameDataAs reports whether r, which a home has written, differs from old only in its version, stored
// replies and pending writes.
func (r Record) SameDataAs(old Record) bool {
	return r.Home != nil && old.Clock.Dominates(r.Clock) && equalNotes(r.Notes, old.Notes) &&
		slices.EqualFunc(r.Live, old.Live, func(a, b Version) bool { return a.Dot == b.Dot })
}
