package main

// linkSetupBugs lists bugs in the steps that add a link.
func linkSetupBugs() []plantedBug {
	plant := func(name, test, file, old, replacement string) plantedBug {
		return plantedBug{
			name: "link add " + name, breaks: "nothing from before a link hides or destroys a later write",
			pkg: "./internal/link/setup", test: test, file: "internal/link/setup/" + file, old: old, new: replacement,
		}
	}
	return []plantedBug{
		plant("ignores the peer's clock", "TestJoinerOutwaitsEarlierCuts", "add.go", "behind <= 0 ||", "behind <= kv.MaxAhead ||"),
		plant("accepts delayed records", "TestOnlyNewLinksRaiseReapNumbers", "steps.go", "found.ReapNumber + 1", "found.ReapNumber"),
	}
}
