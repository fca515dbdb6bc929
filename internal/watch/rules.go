package watch

import (
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// change merges the nodes' reports about one key. Its size is bounded, however many collection items of the
// key have changed.
type change struct {
	key       kv.Key
	records   []kv.News // the key's own record and up to maxItemsPerChange items, each merged over all reports
	digests   []uint64  // digests of all reported records; nil if truncated
	truncated bool      // more records changed than are listed
	at        kv.Moment // sequence number of the last report; meaningful only if all reports come from one node
	origins   []origin  // earlier reports that cover the whole change; nil if it is new
	logIndex  int       // index of the change in the feed's log
}

// add merges one more report into the change.
func (c *change) add(n kv.News) {
	c.at = max(c.at, n.At)
	switch i := slices.IndexFunc(c.records, func(r kv.News) bool { return r.Key == n.Key }); {
	case i >= 0:
		r := &c.records[i]
		r.Clock, r.NMax = r.Clock.Merge(n.Clock), max(r.NMax, n.NMax)
	case n.Key.Kind == 0 || len(c.records) < maxItemsPerChange:
		c.records = append(c.records, n)
	default:
		c.truncated, c.digests = true, nil
	}
	if n.Digest != 0 && !c.truncated {
		c.digests = append(c.digests, n.Digest)
	}
}

// AppendChange adds a record to the reply of a scan, which visits the items of a collection consecutively. An
// event needs only the first few items, so a collection of any size takes bounded space in the reply.
func AppendNews(news []kv.News, n kv.News) []kv.News {
	if n.Key.Kind == kv.ItemReceipt {
		return news
	}
	if i := len(news) - maxItemsPerChange - 1; i >= 0 && news[i].Key.Name == n.Key.Name && news[i].Key.Kind == n.Key.Kind {
		last := &news[len(news)-1]
		last.At = max(last.At, n.At)
		return news
	}
	return append(news, n)
}

// isWatched reports whether changes of a record produce events. Receipts do not, because they only track
// retries.
func isWatched(k kv.Key, prefix string) bool {
	return k.Kind != kv.ItemReceipt && strings.HasPrefix(k.Name, prefix)
}

// groupByKey merges the reports into one change per key, ordered by each key's last report.
func groupByKey(news []kv.News, prefix string) []*change {
	byName, order := make(map[string]*change), []*change(nil)
	for _, n := range slices.Backward(news) {
		if !isWatched(n.Key, prefix) {
			continue
		}
		c := byName[n.Key.Name]
		if c == nil {
			c = &change{key: n.Key.Own()}
			byName[n.Key.Name], order = c, append(order, c)
		}
		c.add(n)
	}
	slices.Reverse(order)
	return order
}

// RemovalHistory describes which past changes a node can no longer report.
type RemovalHistory struct {
	Floor  kv.Moment            // the node's disk is newer than all changes before this sequence number
	Forgot map[uint16]kv.Moment // by partition, the highest sequence number of any garbage-collected record
}

// verdict says whether a client may resume from its cursor.
type verdict uint8

const (
	canResume verdict = iota
	undecided         // too few nodes replied to decide
	mustReset         // the client may have missed garbage-collected deletes, and must start over
)

// checkResume decides whether the client may have missed a delete that has since been garbage-collected.
// current reports the nodes that need no scan, because the client has all of their changes. histories covers
// the other nodes, except unreachable ones.
func (c Cursor) checkResume(
	partitions int, owners func(uint16) []kv.NodeID, histories map[kv.NodeID]RemovalHistory, current func(kv.NodeID) bool,
) verdict {
	out := canResume
	for p := range partitions {
		out = max(out, c.checkPartition(uint16(p), owners(uint16(p)), histories, current))
	}
	return out
}

func (c Cursor) checkPartition(p uint16, owners []kv.NodeID, histories map[kv.NodeID]RemovalHistory, current func(kv.NodeID) bool) verdict {
	younger, sure := 0, false
	for _, o := range owners {
		m, asked := histories[o]
		since, reported := c.deliveredUpTo(o, p)
		switch {
		case !reported:
			return canResume // the client has no keys of this partition, so it cannot have missed a delete
		case !asked:
			sure = sure || current(o)
		case since < m.Floor:
			younger++
		case since < m.Forgot[p]:
			return mustReset
		default:
			sure = true
		}
	}
	switch {
	case sure:
		return canResume
	case 2*younger > len(owners):
		return mustReset
	}
	return undecided
}

// minLeaf returns the smallest leaf in next.
func minLeaf(next map[kv.NodeID]Leaf) Leaf { return slices.Min(slices.Collect(maps.Values(next))) }
