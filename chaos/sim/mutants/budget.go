package main

// budgetBugs lists bugs in the pacing of background work.
func budgetBugs() []plantedBug {
	const pkg, driver = "./internal/base/budget", "internal/base/budget/budget.go"
	return []plantedBug{
		{
			name: "the budget never forgets its clients", breaks: "a node without clients never pauses",
			pkg: pkg, test: "TestNothingWaitsWithoutClients",
			file: driver,
			old:  "if now.Before(b.clientsUntil) {",
			new:  "if !b.clientsUntil.IsZero() {",
		},
		{
			name: "the budget ignores a job's minimum", breaks: "each job progresses on an overloaded node",
			pkg: pkg, test: "TestEachJobKeepsItsMinimum",
			file: driver,
			old:  "return max(share, minShares[job])",
			new:  "return share",
		},
		{
			name: "the budget takes its own harm for usual", breaks: "background work slows down when clients do",
			pkg: pkg, test: "TestGradualHarmAddsUp",
			file: "internal/base/budget/control.go",
			old:  "if !w.hadWork || !isKnown ||",
			new:  "if true || !isKnown ||",
		},
	}
}
