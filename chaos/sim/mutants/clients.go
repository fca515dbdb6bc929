package main

// clientRetryBugs lists faults in how the Go client confirms a first attempt that a retry has overlapped.
func clientRetryBugs() []plantedBug {
	const leavesNoStrandedRetry = "an acknowledged write leaves no retry that can undo later writes"
	return []plantedBug{
		{
			name: "a client takes an open retry for a refused one", breaks: leavesNoStrandedRetry,
			pkg: "./client", test: "TestFirstAttemptSucceedsOnlyOnceNoRetryIsInDoubt",
			file: "client/confirm.go",
			old:  "l.retries = append(l.retries, nil)",
			new:  "l.retries = append(l.retries, effects{effectNone})",
		},
		{
			name: "a client takes a batch's status for that of its writes", breaks: leavesNoStrandedRetry,
			pkg: "./client", test: "TestBatchSucceedsOnlyOnceNoRetryIsInDoubt",
			file: "client/confirm.go",
			old:  "if req.encodeBody == nil {",
			new:  "if true {",
		},
	}
}
