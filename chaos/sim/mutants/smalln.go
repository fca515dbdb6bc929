package main

// smallNBugs lists bugs in the record of the buckets that hold keys with a smaller n.
func smallNBugs() []plantedBug {
	const (
		omitsNothing = "an export omits no key with a smaller n"
		isAvailable  = "other buckets are listed with a quorum"
	)
	return []plantedBug{
		{
			name: "a write with a smaller n is not announced", breaks: omitsNothing,
			pkg: "./chaos/sim", test: "TestSmallNOutlivesItsHolder",
			file: "node/core/smalln.go",
			old:  "return s.holdings.NeedsAnnouncement(name)",
			new:  "return false",
		},
		{
			name: "a start skips the search for a smaller n", breaks: omitsNothing,
			pkg: "./chaos/sim", test: "TestSmallNIsFoundAfterAStart",
			file: "node/core/smalln.go",
			old:  "isComplete: isComplete}",
			new:  "isComplete: isComplete || true}",
		},
		{
			name: "a report of a smaller n is never withdrawn", breaks: isAvailable,
			pkg: "./chaos/sim", test: "TestSmallNEndsWithItsKeys",
			file: "node/core/smalln.go",
			old:  "s.holdings.DropUnconfirmed(s.core.world.Now())",
			new:  "s.holdings.IsConfirmed()",
		},
		{
			name: "every bucket counts as having a smaller n", breaks: isAvailable,
			pkg: "./chaos/sim", test: "TestSweepDoesWithoutOneNode",
			file: "node/core/smalln.go",
			old:  "return s.holdings.Has(name)",
			new:  "return true",
		},
	}
}
