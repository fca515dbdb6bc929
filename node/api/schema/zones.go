package schema

import (
	"cmp"
	"slices"
)

// RoundTrip is the network's round-trip time between two zones. Nodes without a zone form the zone with the empty name.
type RoundTrip struct {
	From    string  `json:"from"` // the zone whose name sorts first
	To      string  `json:"to"`
	Seconds float64 `json:"seconds"` // median of the times that the members of both zones report
}

// ListRoundTrips combines the members' reports into one entry for each pair of zones that has been measured, sorted by name.
func ListRoundTrips(nodes []Node, reports map[string]RepairState) []RoundTrip {
	samples := make(map[RoundTrip][]float64)
	for _, n := range nodes {
		if m := reports[n.Name].Machine; m != nil && n.Member {
			for zone, seconds := range m.RoundTrips {
				pair := RoundTrip{From: min(n.Zone, zone), To: max(n.Zone, zone)}
				samples[pair] = append(samples[pair], seconds)
			}
		}
	}
	all := make([]RoundTrip, 0, len(samples))
	for pair, seconds := range samples {
		slices.Sort(seconds)
		pair.Seconds = seconds[(len(seconds)-1)/2]
		all = append(all, pair)
	}
	slices.SortFunc(all, func(a, b RoundTrip) int { return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To)) })
	return all
}
