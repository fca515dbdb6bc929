package backup

import (
	"fmt"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// The files of a backup are compressed, so a small damaged or forged file can expand to any size.
// These limits bound the memory that decoding takes. No file that a backup writes reaches them.
const (
	// MaxManifestBytes limits the size of a decompressed manifest. The largest real manifest, with the
	// maximum number of partitions and an index for each, has 28 MiB.
	MaxManifestBytes = 32 << 20
	// maxManifestElements limits the number of JSON elements in a manifest. Each partition adds at most
	// fourteen.
	maxManifestElements = 1 << 20
	maxPartitions       = 1 << 16

	// These constants protect against an index file that decompresses to a huge size. A fixed limit is not
	// possible, because a partition may hold any number of records, so the limits are relative to the
	// compressed size. A valid index has at least minBytesPerEntry compressed bytes per entry, and its pack
	// list is at most packListExpansion times the compressed size. This holds because digests and pack names
	// are hashes, which do not compress.
	minBytesPerEntry  = 4
	packListExpansion = 16
	// maxEntryLine limits the length of one line of an index. It allows for a key and an item name of maximum
	// length that are entirely percent-encoded.
	maxEntryLine = 16 << 10

	// Limits on one record: the length of its JSON line, the number of JSON array elements and object
	// members, and the total size of its values. maxValues allows for 16 replicas that each accepted a
	// different 16 MiB of values during a network partition.
	maxLine           = 64 << 20
	maxRecordElements = 1 << 19
	maxValues         = 256 << 20
	// MaxRestoreBytes limits a request that restores or rewinds data: a batch that ends with the largest record.
	MaxRestoreBytes = BatchBytes + maxLine + maxValues
)

// checkElements refuses a JSON text with more than limit array elements and object members. An element of two
// bytes can take hundreds of bytes once it is decoded, so the text's length alone is a poor bound on memory.
func checkElements(text []byte, limit int) error {
	if jsontext.HasManyElements(text, limit) {
		return wrapDamaged(fmt.Errorf("its JSON has more than the limit of %d elements", limit))
	}
	return nil
}
