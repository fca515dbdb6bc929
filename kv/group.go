package kv

import "strings"

// These suffixes of a bucket's name divide the bucket's keys into groups. All keys of a group are stored in
// the same partition, so one replica can change several of them atomically.
//
// Grouping is selected by the name and not by a setting. A node therefore finds a key's partition even before
// it has received the bucket's settings.
const (
	GroupTag = "~tag" // keys with the same {tag} in their names form a group, which can change atomically
	GroupAll = "~one" // all keys of the bucket form one group, which can change atomically
	// GroupSlot groups keys by the {tag} in their names, like GroupTag. In addition, the key "x" is in the
	// same group as the keys that contain "{x}", as in a hash slot of Redis Cluster. Release 0.3 rejects
	// bucket names with this suffix.
	GroupSlot = "~slot"
)

// groupBits is the number of high bits of [Key.Hash] that are equal for all keys in a group (keys that can
// change together atomically). No ring uses more bits than this to select a partition, so a group is never
// split.
const groupBits = 16

// groupOfAll is the name of the key that stores the transaction log of a [GroupAll] bucket. Such a bucket is
// a single group, so it has only one log.
const groupOfAll = "~"

// Grouped reports whether the bucket's name has a suffix, such as [GroupTag], that divides its keys into
// groups that can change together atomically.
func Grouped(bucket string) bool { return Ungrouped(bucket) != bucket }

// IsOneGroup reports whether the bucket's name ends in [GroupAll], so that any of its keys can change
// together atomically.
func IsOneGroup(bucket string) bool { return groupSuffix(bucket) == GroupAll }

// SharesGroup reports whether all keys of the bucket that have the prefix are in one group.
func SharesGroup(bucket, prefix string) bool {
	return IsOneGroup(bucket) || (Grouped(bucket) && tagOf(prefix) != "")
}

// HasSlots reports whether the bucket groups its keys like the hash slots of Redis Cluster. Such a bucket's
// name ends in [GroupSlot].
func HasSlots(bucket string) bool { return groupSuffix(bucket) == GroupSlot }

// groupSuffix returns the suffix of the bucket name that selects which keys can change together atomically,
// such as [GroupTag], or "" if there is none.
func groupSuffix(bucket string) string {
	switch n := len(bucket); { // compare with each suffix inline, because this runs whenever a key is hashed
	case n > len(GroupSlot) && bucket[n-len(GroupSlot):] == GroupSlot:
		return GroupSlot
	case n > len(GroupTag) && bucket[n-len(GroupTag):] == GroupTag:
		return GroupTag
	case n > len(GroupAll) && bucket[n-len(GroupAll):] == GroupAll:
		return GroupAll
	}
	return ""
}

// Group returns the key that represents k's group. A group is a set of keys that one transaction can change
// atomically. The returned key's record serves as the group's transaction log. ok is false if k belongs to no
// group.
func (k Key) Group() (group Key, ok bool) {
	switch groupSuffix(k.Bucket) {
	case GroupAll:
		return Key{Bucket: k.Bucket, Name: groupOfAll}, true
	case GroupTag:
		tag := tagOf(k.Name)
		return Key{Bucket: k.Bucket, Name: tag}, tag != ""
	// The key "x" represents the group of all keys that contain "{x}". A key without a tag therefore
	// represents its own group, and needs no separate record for the group's transaction log.
	case GroupSlot:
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
