package bucket

import "github.com/starling-kv/starling/kv"

// PartitionRange returns the partitions in which a bucket can have keys, from first up to but excluding end. A bucket
// that is a single key group lies in one partition, and any other bucket in all count of them. partitionOf maps the hash of
// a key to its partition.
func PartitionRange[P ~uint16](name string, count int, partitionOf func(hash uint64) P) (first, end int) {
	return PrefixPartitions(name, "", count, partitionOf)
}

// PrefixPartitions is [PartitionRange] for the keys that have a prefix. They lie in one partition if the prefix determines their group.
func PrefixPartitions[P ~uint16](name, prefix string, count int, partitionOf func(hash uint64) P) (first, end int) {
	if count == 0 || !kv.SharesGroup(name, prefix) {
		return 0, count
	}
	first = int(partitionOf(kv.Key{Bucket: name, Name: prefix}.Hash()))
	return first, first + 1
}
