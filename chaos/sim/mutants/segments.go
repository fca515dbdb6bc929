package main

// segmentBugs lists bugs in the comparison and the transfer of large Merkle leaves.
func segmentBugs() []plantedBug {
	const exact, complete = "a cached sum equals that of the records", "a finished merge has all of the source's records"
	return []plantedBug{
		{
			name: "a segment misses the commits during its scan", breaks: exact,
			pkg: "./merkle/segment", test: "TestSumsMatchRecordsDespiteConcurrentCommits",
			file: "merkle/segment/split.go",
			old:  "slices.Backward(missed)",
			new:  "slices.Backward(missed[:0])",
		},
		{
			name: "a segment counts a running commit twice", breaks: exact,
			pkg: "./merkle/segment", test: "TestSumsMatchRecordsDespiteConcurrentCommits",
			file: "merkle/segment/split.go",
			old:  "range x.pending",
			new:  "range x.pending[:0]",
		},
		{
			name: "a segment stays known beside an unknown one", breaks: exact,
			pkg: "./merkle/segment", test: "TestSumsMatchRecordsDespiteConcurrentCommits",
			file: "merkle/segment/index.go",
			old:  "previous.known && s.known",
			new:  "previous.known || s.known",
		},
		{
			name: "a segment ignores writes", breaks: exact,
			pkg: "./node/storage", test: "TestSegmentsMatchScans",
			file: "node/storage/step.go",
			old:  "r.noteSegmentChange(x)",
			new:  "",
		},
		{
			name: "a segment beyond the first reply is skipped", breaks: complete,
			pkg: "./antientropy", test: "TestOneExchangeFillsLargeLeaf",
			file: "antientropy/split.go",
			old:  "open = append(open, rest)",
			new:  "",
		},
		{
			name: "a bulk transfer ends after one call", breaks: complete,
			pkg: "./antientropy", test: "TestOneExchangeFillsLargeLeaf",
			file: "antientropy/transfer.go",
			old:  "err != nil || pulled.Next == (kv.Key{})",
			new:  "true",
		},
	}
}
