package main

// restorePointBugs lists bugs in a continuous backup.
func restorePointBugs() []plantedBug {
	const exact, complete = "a pass yields exactly its snapshot", "a restore point has every acknowledged write"
	const sim, points, search = "./chaos/sim", "TestRestorePoints", "node/storage/internal/recent/search.go"
	const repository, kept = "./internal/backup/repository", "a record that could not be read never counts as deleted"
	return []plantedBug{
		{
			name: "an unread bucket stops its partitions", breaks: "a gap affects only the records that were not read",
			pkg: repository, test: "TestEmptyUnreadBucketStopsNoOther", file: "internal/backup/repository/capture.go",
			old: "d.summary.Unread.HasAllBuckets()",
			new: "d.summary.Unread.HasAnyBucket()",
		},
		{
			name: "a lost index that is not needed stops its partitions", breaks: "a gap affects only the records that were not read",
			pkg: repository, test: "TestUnusedLostIndexStopsNoPartition", file: "internal/backup/repository/inventory.go",
			old: "err != nil && !IsLost(err)",
			new: "err != nil",
		},
		{
			name: "a restore point takes a bucket's first records from a minority", breaks: "a backup shows each group as it was at one moment",
			pkg: repository, test: "TestBucketWithoutQuorumStopsNoOther", file: "internal/backup/repository/unread.go",
			old: "if l.Unsettled {",
			new: "if false {",
		},
		{
			name: "a backup without a quorum stands for an earlier time", breaks: "a backup shows each group as it was at one moment",
			pkg: repository, test: "TestBucketWithoutQuorumStopsNoOther", file: "internal/backup/unread.go",
			old: "case l.Unsettled:",
			new: "case false:",
		},
		{
			name: "a restore point drops unread records", breaks: kept,
			pkg: repository, test: "TestFollowKeepsUnreadRecords", file: "internal/backup/repository/inventory.go",
			old: " && !u.unread.HasRecord(key, old.n) {",
			new: " {",
		},
		{
			name: "a backup drops unread records", breaks: kept,
			pkg: repository, test: "TestBackupKeepsUnreadRecords", file: "internal/backup/repository/inherit.go",
			old: "	return !found\n",
			new: "	return false\n",
		},
		{
			name: "a backup hides the loss of unread records", breaks: kept,
			pkg: repository, test: "TestLostUnreadRecordsAreGap", file: "internal/backup/repository/inherit.go",
			old: "kept.HasOwnN || isDamaged ||",
			new: "kept.HasOwnN ||",
		},
		{
			name: "unread records hold back the rank of a point", breaks: "the latest restore point is the newest one",
			pkg: repository, test: "TestCompleteBackupHidesNoLaterPoint", file: "internal/backup/repository/tail.go",
			old: "return cmp.Or(p.ReadAt, p.Oldest) }",
			new: "return p.Oldest }",
		},
		{
			name: "lost records with n=1 stop a standby", breaks: "a gap affects only the records that were not read",
			pkg: repository, test: "TestLostUnreadRecordsAreGap", file: "internal/backup/repository/tail.go",
			old: "return p.UnreadN != 0 &&",
			new: "return false &&",
		},
		{
			name: "a restore point claims the writes of unread records", breaks: complete,
			pkg: repository, test: "TestFollowKeepsUnreadRecords", file: "internal/backup/repository/unread.go",
			old: "next.began = earlier.began",
			new: "next.began = d.began",
		},
		{
			name: "a restore point accepts changes without a matching hash", breaks: exact,
			pkg: sim, test: points + "UnderFaults", file: search,
			old: "if rest != 0 {",
			new: "if rest != 0 && false {",
		},
		{
			name: "a restore point omits removals", breaks: exact,
			pkg: sim, test: points + "UnderFaults", file: search,
			old: "return c.Old == c.New",
			new: "return c.New.Digest == 0",
		},
		{
			name: "a restore point skips a leaf without a matching hash", breaks: complete,
			pkg: sim, test: points + "FetchMissedWrite", file: search,
			old: "!isRemoval && tree[leaf].Node() == hashes[leaf]",
			new: "!isRemoval",
		},
		{
			name: "a restore point skips a leaf despite a removal", breaks: complete,
			pkg: sim, test: points + "FetchRemovedRecord", file: search,
			old: "after.Count < before.Count",
			new: "false",
		},
		{
			name: "a restore point skips a leaf despite damage", breaks: complete,
			pkg: "./node/storage", test: "TestRecentChangesAfterDamage", file: "node/storage/leaf.go",
			old: "r.s.recent.forgetAll()",
			new: "",
		},
		{
			name: "a restore point compares leaves in which a peer is behind", breaks: "the cost of a pass follows the changes",
			pkg: sim, test: points + "SkipOutdatedLeaf", file: search,
			old: "!isRemoval && tree[leaf].Node() == hashes[leaf]",
			new: "false",
		},
		{
			name: "a restore point is read at a home that lacks records", breaks: complete,
			pkg: sim, test: points + "KeepHomeZone", file: "node/backups/snapshots.go",
			old: "rank < 0 || b.cfg.Store.CountBelow(partition, uint8(rank+1)) > 0",
			new: "rank < 0",
		},
		{
			name: "a restore point ignores the listed writes of another home", breaks: "a backup shows each group as it was at one moment",
			pkg: sim, test: points + "KeepHomeZone", file: "node/backups/snapshots.go",
			old: "changed.Diffs, kv.Key{}, check)",
			new: "changed.Diffs, kv.Key{}, func(kv.Key, kv.Record, uint64) error { return nil })",
		},
	}
}
