package schema

// Index defines a secondary index. It is the body of PUT /buckets/{bucket}/indexes/{name}, in which only JSON is required.
type Index struct {
	Name     string `json:"name"`
	JSON     string `json:"json"` // a JSON pointer to the indexed field
	Type     string `json:"type"`
	PerGroup bool   `json:"per_group"`
	Unique   bool   `json:"unique"`
}

// IndexStatus describes an index and its build.
type IndexStatus struct {
	Index

	Ready    bool    `json:"ready"`    // every member that has responded has built the index
	Progress float64 `json:"progress"` // that of the slowest such member, from 0 to 1
	Skipped  uint64  `json:"skipped"`  // the keys with a value that exceeds the limits of indexes, or is unreadable
}

// IndexList is the response to GET /buckets/{bucket}/indexes.
type IndexList struct {
	Indexes []IndexStatus `json:"indexes"`
	Unheard []string      `json:"unheard,omitempty"` // the members that have not reported their builds
}

// IndexChange is the response to the creation or removal of an index.
type IndexChange struct {
	Bucket  string   `json:"bucket"`
	Name    string   `json:"name"`
	Unheard []string `json:"unheard,omitempty"` // the nodes that have not yet confirmed the change
}
