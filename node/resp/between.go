package resp

// ResolveRange returns the places that a range means, of which negative ends count from the
// last: places[first:end], which may be none.
func ResolveRange(from, to int64, places int) (first, end int) {
	n := int64(places)
	if from < 0 {
		from = max(0, n+from)
	}
	if to < 0 {
		to = n + to
	}
	if to = min(to, n-1); from > to {
		return 0, 0
	}
	return int(from), int(to) + 1
}
