package kv

// Schema is a version number that tells which record features a disk may contain. It is stored on disk, and a
// release refuses to open a disk with a newer schema than it knows.
type Schema uint64

// The schema versions. Each includes the features of the previous one.
const (
	SchemaPlain Schema = 2
	SchemaItems Schema = 3 // adds items, and records with notes
	SchemaHomes Schema = 4 // adds records written by homes
	SchemaLists Schema = 5 // adds lists and streams
	SchemaTimes Schema = 6 // adds sequence numbers to records, for watches
	// SchemaLarge allows long names, log records with more than [MaxPendingWritesOld] writes, and acknowledged
	// writes that only a log record holds.
	SchemaLarge Schema = 7

	// SchemaLatest is the newest schema that this release supports.
	SchemaLatest = SchemaLarge
)

// Schema returns the oldest schema that can store r under key.
func (r Record) Schema(key Key) Schema {
	switch {
	case key.HasLongName() || len(r.Pending()) > MaxPendingWritesOld:
		return SchemaLarge
	case key.Kind > ItemReceipt:
		return SchemaLists
	case r.Home != nil:
		return SchemaHomes
	case key.Kind != 0 || !isPlain(&r):
		return SchemaItems
	}
	return SchemaPlain
}
