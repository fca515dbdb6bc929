package kv

// Schema says what the records on a disk may be. Its numbers are stored: a release refuses the
// disk of a later schema.
type Schema uint64

// The schemas.
const (
	SchemaPlain Schema = 2
	SchemaItems Schema = 3 // there may be items, and records with notes
	SchemaHomes Schema = 4 // there may be records of homes
	SchemaLists Schema = 5 // there may be lists and streams
	SchemaTimes Schema = 6 // records note when they changed, since somebody watches
	// SchemaLarge allows long names, log records with more than [MaxPendingWritesOld] writes, and acknowledged
	// writes that only a log record holds.
	SchemaLarge Schema = 7

	// SchemaLatest is the latest that this release knows.
	SchemaLatest = SchemaLarge
)

// Schema returns the one that r needs under key.
func (r Record) Schema(key Key) Schema {
	switch {
	case key.HasLongName() || len(r.Pending()) > MaxPendingWritesOld:
		return SchemaLarge
	case key.Kind > ItemReceipt:
		return SchemaLists
	case r.Home != nil:
		return SchemaHomes
	case key.Kind != 0 || !plain(&r):
		return SchemaItems
	}
	return SchemaPlain
}
