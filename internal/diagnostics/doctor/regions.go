package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/node/api/schema"
)

// longRoundTrip is the round-trip time between zones above which the doctor warns. It leaves room for jitter on a link of
// 400 ms, the longest that docs/zones.md recommends.
const longRoundTrip = 500 * time.Millisecond

// DescribeRoundTrip returns a line such as "round trip between east and west: 80.4 ms".
func DescribeRoundTrip(r schema.RoundTrip) string {
	return fmt.Sprintf("round trip between %s: %s", nameZones(r), formatMillis(fromSeconds(r.Seconds)))
}

func nameZones(r schema.RoundTrip) string { return cmp.Or(r.From, "(no zone)") + " and " + r.To }

// checkRoundTrips reports zones that are too far apart.
func (e *examination) checkRoundTrips() {
	for _, r := range schema.ListRoundTrips(e.Nodes, e.Repairs) {
		if took := fromSeconds(r.Seconds); took > longRoundTrip {
			e.addf(Warn, SlowRequests, "check the link and the load, and keep round trips at or below 400 ms",
				"a round trip between %s takes %s", nameZones(r), formatMillis(took))
		}
	}
}

// summarizeRoundTrips returns the part of the healthy summary about round trips, if there are any and none is too long.
func (e *examination) summarizeRoundTrips() []string {
	var longest time.Duration
	for _, r := range schema.ListRoundTrips(e.Nodes, e.Repairs) {
		longest = max(longest, fromSeconds(r.Seconds))
	}
	if longest == 0 || longest > longRoundTrip {
		return nil
	}
	return []string{"round trips between zones up to " + formatMillis(max(longest, time.Millisecond))}
}

// DescribeUnstableHomes says how many partitions keep changing their home, and which nodes are involved. It returns "" if
// there are none.
func DescribeUnstableHomes(s State) string {
	var partitions []int
	var names []string
	for _, n := range s.Nodes {
		if unstable := s.Repairs[n.Name].UnstableHomes; n.Member && len(unstable) > 0 {
			partitions, names = append(partitions, unstable...), append(names, n.Name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	slices.Sort(partitions)
	return fmt.Sprintf("the home (leader) keeps changing in %s, which %s took over repeatedly in the last few minutes",
		english.Plural(len(slices.Compact(partitions)), "partition", ""), english.WordSeries(names, "and"))
}

// checkHomes reports frequent changes of home.
func (e *examination) checkHomes() {
	if text := DescribeUnstableHomes(e.State); text != "" {
		e.addf(Warn, HomeChanges, "look for an overloaded node, a slow disk or packet loss", "%s", text)
	}
}
