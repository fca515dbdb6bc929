package doctor

import (
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/base/shell"
)

// checkUniqueIndexes reports the unique indexes whose creation has not finished. All nodes learn of an index, so one report is enough.
func (e *examination) checkUniqueIndexes() {
	for _, n := range e.Nodes {
		m := e.Repairs[n.Name].Machine
		if m == nil || !n.Member {
			continue
		}
		for _, bucket := range slices.Sorted(maps.Keys(m.Unverified)) {
			for _, x := range m.Unverified[bucket] {
				flags := shell.Flag("--json", x.JSON) + " " + shell.Flag("--type", x.Type) + " --unique"
				create := shell.Command("starling index create %s "+flags, bucket, x.Name)
				e.addf(Warn, UniqueIndex, "to finish it or see the duplicates, run "+create,
					"the unique index %s of bucket %s is not verified, so keys may share a value", x.Name, bucket)
			}
		}
		return
	}
}
