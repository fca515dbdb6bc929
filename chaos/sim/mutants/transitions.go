package main

// transitionBugs lists bugs in a bucket's change of n, and in its migration to homes.
func transitionBugs() []plantedBug {
	return []plantedBug{
		{
			name: "inner reads skip the old quorum during a migration", breaks: "a bucket's n can change at any time",
			pkg: "./chaos/sim", test: "TestInnerReadsNeedTheOldQuorum",
			file: "coordinator/internal/fanout/settings.go",
			old:  "o.N = cmp.Or(o.N, n)",
			new:  "if o.N != 0 {\n\t\to.Factors = 0\n\t\treturn o\n\t}\n\to.N = n",
		},
		{
			name: "turning homes on starts no migration", breaks: "a home sees the writes that were made with w=1 or a smaller n",
			pkg: "./chaos/sim", test: "TestHomesSeeWeakWrites",
			file: "internal/bucket/entry.go",
			old:  "return e.HasHomes && (len(e.Uses) == 1 ||",
			new:  "return false && (len(e.Uses) == 1 ||",
		},
		{
			name: "the migration to homes is tried only once", breaks: "a home sees the writes that were made with w=1 or a smaller n",
			pkg: "./chaos/sim", test: "TestSwitchKeepsWeakWrites",
			file: "internal/bucket/migration/migration.go",
			old:  "o.ID != m.cfg.Self && !m.cfg.Node.Alive(o.ID)",
			new:  "o.ID != m.cfg.Self",
		},
	}
}
