package kv

import "strings"

// The suffix of a bucket's name determines which of its keys form a group. The keys of a group are stored in
// the same partition, so that one replica (their home) can change several of them atomically. Because the
// rule is part of the name, a node places keys correctly even if it has not received the bucket's settings.
const (
	GroupTag = "~tag" // keys whose names contain the same {tag} form a group
	GroupAll = "~one" // all keys of the bucket form one group
	// GroupSlot is like GroupTag, but the group also includes the key whose whole name is the tag, as in a
	// hash slot of Redis Cluster. Release 0.3 rejects bucket names with this suffix.
	GroupSlot = "~slot"
)

// groupBits is the number of high bits of [Key.Hash] that come from the key's group. No layout uses more bits
// to select a partition.
const groupBits = 16

// groupOfAll is the name of the key that represents the group in a [GroupAll] bucket.
const groupOfAll = "~"

// Grouped reports whether the bucket's name has a suffix that groups its keys, such as [GroupTag].
func Grouped(bucket string) bool { return Ungrouped(bucket) != bucket }

// IsOneGroup reports whether all keys of the bucket are one group.
func IsOneGroup(bucket string) bool { return groupSuffix(bucket) == GroupAll }

// HasSlots reports whether the bucket's name ends in [GroupSlot].
func HasSlots(bucket string) bool { return groupSuffix(bucket) == GroupSlot }

// groupSuffix returns the suffix of the bucket name that selects how keys are grouped, or "" if there is
// none.
func groupSuffix(bucket string) string {
	switch n := len(bucket); { // this runs for every key hash, and comparisons with constants need no function call
	case n > len(GroupSlot) && bucket[n-len(GroupSlot):] == GroupSlot:
		return GroupSlot
	case n > len(GroupTag) && bucket[n-len(GroupTag):] == GroupTag:
		return GroupTag
	case n > len(GroupAll) && bucket[n-len(GroupAll):] == GroupAll:
		return GroupAll
	}
	return ""
}

// Group returns the key that represents the group of k. The record of that key logs the pending writes to the
// group's keys. The result ok is false if k belongs to no group.
func (k Key) Group() (group Key, ok bool) {
	switch groupSuffix(k.Bucket) {
	case GroupAll:
		return Key{Bucket: k.Bucket, Name: groupOfAll}, true
	case GroupTag:
		tag := tagOf(k.Name)
		return Key{Bucket: k.Bucket, Name: tag}, tag != ""
	case GroupSlot: // the untagged key represents the group, so a key without a tag needs no second record
		if tag := tagOf(k.Name); tag != "" {
			return Key{Bucket: k.Bucket, Name: tag[1 : len(tag)-1]}, true
		}
		return k.Own(), true
	}
	return Key{}, false
}

// tagOf returns the first {tag} in name, including the braces, or "" if there is none.
func tagOf(name string) string {
	from := strings.IndexByte(name, '{')
	if from < 0 {
		return ""
	}
	if long := strings.IndexByte(name[from:], '}'); long > 1 {
		return name[from : from+long+1]
	}
	return ""
}

// Ungrouped returns the bucket name without its grouping suffix, such as [GroupTag].
func Ungrouped(bucket string) string { return strings.TrimSuffix(bucket, groupSuffix(bucket)) }
