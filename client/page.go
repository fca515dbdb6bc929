package client

import (
	"cmp"
	"iter"
	"strconv"
)

// Page is the response to one request for a listing, a query or a range of a collection.
type Page[T any] struct {
	// Items has at most as many elements as the limit, and at most 1000. It may have fewer, or none, on any page.
	Items []T
	// Next is empty on the last page. Otherwise pass it as After, with the same other options, to get the next page.
	Next string
}

// maxPage is the maximum number of items in one response.
const maxPage = 1000

// setPage adds the parameters that select a page. limit is the number of items that the caller wants, and size the number per
// request. Zero sets no bound.
func (q query) setPage(after string, limit, size int) {
	if limit != 0 {
		size = min(limit, cmp.Or(size, maxPage))
	}
	q.set("after", after, after != "")
	q.set("limit", strconv.Itoa(size), size != 0)
}

// paginate iterates over the range s. It calls load with the part of the range that is left.
func paginate[T any](s Span, load func(Span) (Page[T], error)) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for left := s; ; {
			page, err := load(left)
			if err != nil {
				yield(*new(T), err)
				return
			}
			for _, item := range page.Items {
				if !yield(item, nil) {
					return
				}
			}
			if page.Next == "" || s.Limit > 0 && len(page.Items) >= left.Limit {
				return
			}
			if left.After = page.Next; s.Limit > 0 {
				left.Limit -= len(page.Items)
			}
		}
	}
}

// convertItems returns the converted elements of from.
func convertItems[F, T any](from []F, convert func(F) T) []T {
	items := make([]T, len(from))
	for i, item := range from {
		items[i] = convert(item)
	}
	return items
}
