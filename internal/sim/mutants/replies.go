package main

// earlyReplyBugs lists bugs to plant in early replies. In an early reply, the replica that orders a key's
// writes acknowledges a write once a quorum has logged it, before it is applied.
func earlyReplyBugs() []plantedBug {
	const linearizable, sim = "TestLinearizable", "./internal/sim"
	const listed = "a listing shows every acknowledged write"
	return []plantedBug{
		{
			name: "a listing skips the log record of its bucket", breaks: listed,
			pkg: sim, test: linearizable,
			file: "coordinator/internal/list/list.go",
			old:  "name > after && strings.HasPrefix(name, l.Prefix)",
			new:  "name > after && strings.HasPrefix(name, l.Prefix) && false",
		},
		{
			name: "a replica lists a key with pending writes as certain", breaks: listed,
			pkg: sim, test: linearizable,
			file: "node/replica/list.go",
			old:  "if l.Record.HasPendingFor(l.Slot.Key) {",
			new:  "if false {",
		},
		{
			name: "steps of a tag are acknowledged early", breaks: listed,
			pkg: sim, test: linearizable,
			file: "coordinator/internal/list/list.go",
			old:  "return key.Log() == key.Own() ||",
			new:  "return true ||",
		},
		{
			name: "a monotonic read skips the log record", breaks: "a quorum read shows every acknowledged write",
			pkg: sim, test: linearizable,
			file: "coordinator/internal/read/get.go",
			old:  "g.atomic = g.inGroup &&",
			new:  "g.atomic = g.inGroup && !g.Monotonic &&",
		},
		{
			name: "nobody prompts the home about stuck writes", breaks: "a watcher is notified of every acknowledged write",
			pkg: sim, test: linearizable,
			file: "internal/watch/expiry.go",
			old:  "	t.promptHomes(ctx)\n",
			new:  "",
		},
		{
			name: "a step is acknowledged before its home has stored it", breaks: "the next request at the home sees every earlier step",
			pkg: sim, test: linearizable,
			file: "coordinator/internal/home/grouplog.go",
			old:  "l.mayReplyEarly() && l.applyLocally()",
			new:  "l.mayReplyEarly()",
		},
	}
}
