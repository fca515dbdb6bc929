package main

// spaceBugs lists mistakes in deciding which writes go on without space.
func spaceBugs() []plantedBug {
	return []plantedBug{
		{
			name: "a replica ignores that a pop drains", breaks: "queues drain on full disks",
			pkg: "./chaos/sim", test: "TestQueueDrainsOnFullDisks",
			file: "node/replica/write.go",
			old:  "s.req.Drains || (removes && !s.homeDeclaresDrains())",
			new:  "removes && !s.homeDeclaresDrains()",
		},
		{
			name: "a replica takes a logged push for a removal", breaks: "producers leave the reserve to consumers",
			pkg: "./node/replica", test: "TestLogRecordOnAFullDisk",
			file: "node/replica/write.go",
			old:  "(removes && !s.homeDeclaresDrains())",
			new:  "removes",
		},
		{
			name: "a home forgets that its replicas are full", breaks: "producers leave the reserve to consumers",
			pkg: "./chaos/sim", test: "TestQueueDrainsOnFullDisks",
			file: "coordinator/internal/write/resend.go",
			old:  "rep.wr.pool.NoteFullDisk(to)",
			new:  "",
		},
		{
			name: "a quota refuses the retry of an applied write", breaks: "a write that is reported as not applied has no effect",
			pkg: "./node", test: "TestQuotaOverHTTP",
			file: "coordinator/internal/write/space.go",
			old:  "isRepeat || !in",
			new:  "!in",
		},
	}
}
