package kv

import "strings"

// The end of a bucket's name says which of its keys are a group. Keys of one group are placed
// together, so that one home can change several of them in one step. No node can misplace a key
// by not having heard of its bucket.
const (
	GroupTag = "~tag" // keys with the same {tag} in their names
	GroupAll = "~one" // all keys of the bucket
	// GroupSlot is GroupTag, and the key whose whole name is the tag belongs to the group too, as in a hash slot of
	// Redis Cluster. Release 0.3 refuses such bucket names.
	GroupSlot = "~slot"
)

// groupBits is how many of the first bits of [Key.Hash] are those of the group. No layout has more
// partitions than that.
const groupBits = 16

// groupOfAll is the name of the key that stands for all of a bucket.
const groupOfAll = "~"

// Grouped reports whether keys of the bucket are in groups.
func Grouped(bucket string) bool { return Ungrouped(bucket) != bucket }

// IsOneGroup reports whether all keys of the bucket are one group.
func IsOneGroup(bucket string) bool { return groupSuffix(bucket) == GroupAll }

// HasSlots reports whether the bucket's name ends in [GroupSlot].
func HasSlots(bucket string) bool { return groupSuffix(bucket) == GroupSlot }

// groupSuffix returns the end of the name that says how keys are grouped, or "" if there is none.
func groupSuffix(bucket string) string {
	switch n := len(bucket); { // every hash of a key comes here, and these comparisons need no call
	case n > len(GroupSlot) && bucket[n-len(GroupSlot):] == GroupSlot:
		return GroupSlot
	case n > len(GroupTag) && bucket[n-len(GroupTag):] == GroupTag:
		return GroupTag
	case n > len(GroupAll) && bucket[n-len(GroupAll):] == GroupAll:
		return GroupAll
	}
	return ""
}

// Group returns the key that stands for the group of k: its record tells of changes that are on
// their way to several keys. ok is false if k is alone.
func (k Key) Group() (group Key, ok bool) {
	switch groupSuffix(k.Bucket) {
	case GroupAll:
		return Key{Bucket: k.Bucket, Name: groupOfAll}, true
	case GroupTag:
		tag := tagOf(k.Name)
		return Key{Bucket: k.Bucket, Name: tag}, tag != ""
	case GroupSlot: // the untagged key stands for the group, so a key that is alone needs no second record
		if tag := tagOf(k.Name); tag != "" {
			return Key{Bucket: k.Bucket, Name: tag[1 : len(tag)-1]}, true
		}
		return k.Own(), true
	}
	return Key{}, false
}

// tagOf returns the first {tag} in a name, with its braces; empty: there is none.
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

// Ungrouped returns a bucket's name without the end that names groups.
func Ungrouped(bucket string) string { return strings.TrimSuffix(bucket, groupSuffix(bucket)) }
