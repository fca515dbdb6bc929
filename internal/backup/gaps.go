package backup

// Gap says why a backup may lack data of a partition. It is empty if the partition is complete.
type Gap string

// The values of [Gap].
const (
	// GapLost means that all replicas had lost their disks, and that no operator had acknowledged the loss.
	GapLost Gap = "lost"
	// GapUnread means that too few replicas were read to find every write that a majority had stored.
	GapUnread Gap = "unread"
	// GapInconsistent means that the backup may hold only part of an atomic change.
	GapInconsistent Gap = "inconsistent"
)

// Gap returns the most serious reason why the summarized copy may lack data.
func (l *Summary) Gap() Gap {
	switch {
	case l.Lost:
		return GapLost
	case l.NoQuorum, l.HasOwnN, l.Unread.HasAnyBucket():
		return GapUnread
	case l.Unsettled:
		return GapInconsistent
	}
	return ""
}

// HasWholeGap reports whether any record of the summarized copy may be wrong or missing, and not only the unread ones.
// A linearizable bucket that is unread must not stop the others:
//
//  1. Two of five nodes fail. In some partitions, a linearizable bucket with n=3 has no quorum.
//  2. Clients keep writing to a bucket with n=5.
//  3. A follower that rejects those partitions stores none of these writes until a node returns.
func (l *Summary) HasWholeGap() bool {
	isConfined := l.NoQuorumN != 0 && l.NoQuorumN&^l.Unread.N == 0
	return l.Lost || ((l.NoQuorum || l.Unsettled) && !isConfined)
}

// Gaps lists the incomplete partitions of a backup by reason, in ascending order.
type Gaps map[Gap][]int

// Gaps returns the partitions in which the backup may lack data.
func (m *Manifest) Gaps() Gaps {
	gaps := make(Gaps)
	for p, part := range m.Parts {
		if part.Gap != "" {
			gaps[part.Gap] = append(gaps[part.Gap], p)
		}
	}
	return gaps
}

// IsComplete reports whether the backup is known to have no gaps. Releases before 0.6 recorded only the unreachable nodes.
func (m *Manifest) IsComplete() bool {
	return len(m.Gaps()) == 0 && (m.Assessed || len(m.Unreachable) == 0)
}

// HasGap reports whether the backup may lack data of a bucket in a partition, apart from keys with a request's own n. The empty name
// stands for all buckets. factors is the result of [Manifest.ParseFactors].
func (m *Manifest) HasGap(partition int, bucket string, factors BucketFactors) bool {
	part := m.Parts[partition]
	if part.Gap != "" && part.UnreadN != 0 && bucket != "" {
		return Unread{part.UnreadN, factors}.HasBucket(bucket)
	}
	return part.Gap != "" || m.MayLackRecords(partition)
}

// MayLackRecords reports whether a record that is absent from the backup of a partition may never have been deleted.
func (m *Manifest) MayLackRecords(partition int) bool {
	gap := m.Parts[partition].Gap
	return gap == GapLost || gap == GapUnread || (!m.Assessed && len(m.Unreachable) > 1)
}
