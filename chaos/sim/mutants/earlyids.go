package main

// earlyIDBugs lists bugs in the limit on write IDs from the future.
func earlyIDBugs() []plantedBug {
	const sim, file = "./chaos/sim", "coordinator/internal/home/earlyids.go"
	return []plantedBug{
		{
			name: "early write ids fill a group's log", breaks: "a fast clock locks no other user out",
			pkg: sim, test: "TestFastClockLeavesRoomInKeyGroup",
			file: file,
			old:  "= kv.MaxAnswers / 2",
			new:  "= kv.MaxAnswers * 2",
		},
		{
			name: "an early write id deposes the home", breaks: "a fast clock locks no other user out",
			pkg: sim, test: "TestFastClockLeavesRoomInKeyGroup",
			file: "coordinator/internal/home/call.go",
			old:  "isEarlyRefusal(e) || ",
			new:  "",
		},
		{
			name: "an expired write id deposes the home", breaks: "one client cannot depose a home",
			pkg: sim, test: "TestIDOutsideWindowKeepsHome",
			file: "coordinator/internal/home/call.go",
			old:  "age.Abs() > message.WriteIDWindow/2",
			new:  "age.Abs() < 0",
		},
	}
}
