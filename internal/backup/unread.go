package backup

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// The records of one partition can have different numbers of replicas. If only the first replica is down, a snapshot from the second
// has every write with n=3, and none with n=1. Backups and restore points therefore take the former from the snapshot, and keep the
// earlier state of the latter, which are called unread. Otherwise an unread record would look deleted.

// BucketFactors holds the replication factors that each bucket uses. A bucket has several while its n is changing.
type BucketFactors struct {
	Default bucket.Factors // for the buckets without properties
	ByName  map[string]bucket.Factors
}

// ParseBucketFactors reads the factors from the buckets' properties, as GET /buckets returns them.
func ParseBucketFactors(documents []json.RawMessage, defaults bucket.Factors) BucketFactors {
	f := BucketFactors{Default: defaults, ByName: make(map[string]bucket.Factors, len(documents))}
	for _, document := range documents {
		var b struct {
			Name  string `json:"bucket"`
			N     int    `json:"n"`
			InUse []int  `json:"n_in_use"`
		}
		_ = json.Unmarshal(document, &b) // the nodes send only objects with these types
		f.ByName[b.Name] = cmp.Or(bucket.FactorsOf(b.N), defaults)
		for _, n := range b.InUse {
			f.ByName[b.Name] |= bucket.FactorsOf(n)
		}
	}
	return f
}

// ParseFactors returns the factors of the backup's buckets. If the backup lacks the default n, that may be any.
func (m *Manifest) ParseFactors() BucketFactors {
	n, _ := strconv.Atoi(m.Settings["default-n"])
	return ParseBucketFactors(m.Buckets, cmp.Or(bucket.FactorsOf(n), ^bucket.Factors(0)))
}

// Unread identifies the records of a partition for which a snapshot may lack acknowledged writes. The zero value has none.
type Unread struct {
	// N holds the replication factors for which more than half of the replicas were not read.
	N       bucket.Factors
	Buckets BucketFactors
}

// HasBucket reports whether all records of a bucket are unread.
func (u Unread) HasBucket(name string) bool {
	return u.N&cmp.Or(u.Buckets.ByName[name], u.Buckets.Default) != 0
}

// HasRecord reports whether a record is unread. n is its replication factor, which a request can set, or 0 if that is unknown.
func (u Unread) HasRecord(key kv.Key, n int) bool {
	return u.N != 0 && (n == 0 || u.N.Has(n) || u.HasBucket(key.Bucket))
}

// HasAnyBucket reports whether some bucket is unread. It may be empty, but only its replicas could tell.
func (u Unread) HasAnyBucket() bool { return u.countBuckets() > 0 }

// HasAllBuckets reports whether every bucket is unread.
func (u Unread) HasAllBuckets() bool { return u.countBuckets() > len(u.Buckets.ByName) }

// countBuckets returns the number of unread buckets. Those without properties count as one.
func (u Unread) countBuckets() (count int) {
	if u.N == 0 {
		return 0
	}
	if u.N&u.Buckets.Default != 0 {
		count++
	}
	for _, factors := range u.Buckets.ByName {
		if u.N&factors != 0 {
			count++
		}
	}
	return count
}

// Equal reports whether u and o identify the same records.
func (u Unread) Equal(o Unread) bool {
	return u.N == o.N && u.Buckets.Default == o.Buckets.Default && maps.Equal(u.Buckets.ByName, o.Buckets.ByName)
}

// Partial describes a partition of which only some records are unread. It is zero if a gap affects the whole partition.
// Release 0.6 ignores these fields, and so applies every gap to the whole partition.
type Partial struct {
	// UnreadN is [Unread.N], in which bit 0 stands for n=1. It counts as a gap only if a bucket or a known record has such an n.
	UnreadN bucket.Factors `json:"unread_n,omitempty"`
	// HasOwnN means that there may be unread records outside the unread buckets, because requests have set their n.
	HasOwnN bool `json:"own_n,omitempty"`
	// KeptAt is the time, in Unix milliseconds, before which the unread records have every write. It is 0 if no such time is known.
	KeptAt int64 `json:"kept_at,omitempty"`
}

// FindOldest returns the time before which the backup has every write of a bucket, apart from its gaps. In a fold, that may be
// later than Time, which unread records of any bucket hold back.
func (m *Manifest) FindOldest(name string) time.Time {
	factors := m.ParseFactors()
	mayBeUnread := func(p Part) bool { return p.HasOwnN || Unread{p.UnreadN, factors}.HasBucket(name) }
	if m.ReadAt.IsZero() || slices.ContainsFunc(m.Parts, mayBeUnread) {
		return m.Time
	}
	return m.ReadAt
}

// Kept describes how the unread records of a partition relate to the earlier restore point.
type Kept struct {
	// Any means that some records come from that point, because the snapshot lacks them. Only a follower sets it.
	Any     bool
	HasOwnN bool // see [Partial.HasOwnN]
	// IsMixed means that some records may be older than in that point, because they come from a minority of their replicas,
	// or because that point is damaged.
	IsMixed bool
}

// SetPartial completes the summary of a partition whose unread records come from the restore point base, which may be nil.
func (l *Summary) SetPartial(kept Kept, base *Manifest) {
	if l.HasWholeGap() {
		return
	}
	l.Partial = Partial{UnreadN: l.Unread.N, HasOwnN: l.HasOwnN || kept.HasOwnN}
	switch {
	case l.Gap() == "" || base == nil || kept.IsMixed:
	case l.Unsettled: // a minority may have added half of an atomic change, so the unread records stand for no time
	case base.Parts[l.Partition].Gap == "" && !base.MayLackRecords(l.Partition):
		l.KeptAt = base.Time.UnixMilli()
	default:
		l.KeptAt = base.Parts[l.Partition].KeptAt
	}
}

// ParseN returns the replication factor of a record that [Reader.NextSent] has returned, or 0 if it is malformed or a removal.
func (r Record) ParseN() int {
	var head struct {
		N int `json:"n_max"`
	}
	line, _, _ := bytes.Cut(r.Raw, []byte{'\n'})
	_ = json.Unmarshal(line, &head) // a fold or a restore reports a malformed record
	return head.N
}
