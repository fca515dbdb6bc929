package access

import (
	"maps"
	"time"
)

// Restore returns t with the tokens of a table from a backup. A token that either table has revoked stays revoked. The
// authentication mode does not change, so that an old backup cannot turn authentication off.
func (t Table) Restore(saved Table, now time.Time) (Table, error) {
	merged := t.Merge(newTable(Mode{}, saved.tokens)).Tidied(now)
	// A full table must fit into an empty cluster, and may exceed MaxBytes a little.
	if merged.size > max(t.size, 2*MaxBytes) {
		return t, errTableFull
	}
	return merged, nil
}

// Revocations returns a table with only the revoked tokens of t.
func (t Table) Revocations() Table {
	revoked := maps.Clone(t.tokens)
	maps.DeleteFunc(revoked, func(_ Hash, token Token) bool { return !token.Revoked })
	return newTable(Mode{}, revoked)
}
