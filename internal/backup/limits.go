package backup

import "fmt"

// The files of a backup are compressed, so a small damaged or forged file can expand to any size.
// These limits bound the memory that decoding takes. No file that a backup writes reaches them.
const (
	// MaxManifestBytes limits a decompressed manifest. With the most partitions and an index for
	// each, a manifest has 18 MiB.
	MaxManifestBytes = 32 << 20
	// maxManifestElements limits the JSON elements of a manifest. A partition takes eight at most.
	maxManifestElements = 1 << 20
	maxPartitions       = 1 << 16

	// An index has no size limit, because a partition may hold any number of records. But each
	// entry has a 64-bit digest and each pack a 256-bit name, and these do not compress. So the
	// size of the file limits the number of entries, and the length of the line with the packs.
	minBytesPerEntry  = 4
	packListExpansion = 16
	// maxEntryLine is the length of a line whose key and item name are as long as possible and
	// entirely percent-encoded, rounded up.
	maxEntryLine = 16 << 10

	// Limits on one record: the length of its JSON line, the elements in that line, and the size
	// of its values. A client can store 16 MiB in a key, and each of 16 replicas may have accepted
	// different values during a network partition.
	maxLine           = 64 << 20
	maxRecordElements = 1 << 19
	maxValues         = 256 << 20
)

// checkElements refuses a JSON text with more than limit array elements and object members. An
// element of two bytes can take hundreds once it is decoded, so the length alone is a poor bound.
func checkElements(text []byte, limit int) error {
	if len(text) <= limit {
		return nil
	}
	commas, inString := 0, false
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '\\':
			i++
		case c == '"':
			inString = !inString
		case c == ',' && !inString:
			commas++
		}
	}
	if commas >= limit {
		return wrapDamaged(fmt.Errorf("its JSON has more than the limit of %d elements", limit))
	}
	return nil
}
