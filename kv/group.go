package kv

import "strings"

// The end of a bucket's name says which of its keys are a group. Keys of one group are placed
// together, so that one home can change several of them in one step. No node can misplace a key
// by not having heard of its bucket.
const (
	GroupTag = "~tag" // keys with the same {tag} in their names
	GroupAll = "~one" // all keys of the bucket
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

func groupSuffix(bucket string) string {
	if at := len(bucket) - len(GroupTag); at > 0 && bucket[at] == GroupTag[0] {
		return bucket[at:]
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
func Ungrouped(bucket string) string {
	if end := groupSuffix(bucket); end == GroupTag || end == GroupAll {
		return strings.TrimSuffix(bucket, end)
	}
	return bucket
}
