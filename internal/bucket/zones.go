package bucket

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Epochs belong to partitions, so all linearizable buckets of a partition must choose the same home. Otherwise their homes
// would depose each other with every write. The zones that buckets prefer are therefore resolved to one per partition.

// HomePreference says which replicas of a partition are tried first as its home: those of the first N that are in Zone.
type HomePreference struct {
	Zone string // empty if no bucket prefers a zone
	N    int    // the lowest n of the partition's linearizable buckets, because the home must be a replica for each
}

// ResolveHomeZones returns the preference of each of count partitions. partitionOf maps a key's hash to its partition.
//
// A bucket that lies in one partition takes precedence over those that span all. Concurrent changes can get past
// [Table.CheckHomeZone]; the first bucket by name then wins.
func (t Table) ResolveHomeZones(defaultN, count int, partitionOf func(hash uint64) uint16) []HomePreference {
	spanning := HomePreference{N: kv.MaxN}
	all := slices.Repeat([]HomePreference{spanning}, count)
	for _, name := range slices.Sorted(maps.Keys(t.entries)) {
		e, target := t.entries[name], &spanning
		if kv.IsOneGroup(name) {
			first, _ := PartitionRange(name, count, partitionOf)
			target = &all[first]
		}
		if e.HasHomes {
			target.add(HomePreference{Zone: e.HomeZone, N: e.NOrDefault(defaultN)})
		}
	}
	for p := range all {
		all[p].add(spanning)
	}
	return all
}

// add combines h with a preference of lower precedence.
func (h *HomePreference) add(o HomePreference) {
	h.Zone, h.N = cmp.Or(h.Zone, o.Zone), min(h.N, o.N)
}

// CheckHomeZone refuses a change whose new HomeZone could not take effect. zones lists the zones of the members.
func (t Table) CheckHomeZone(name string, c Change, zones []string, partitionOf func(hash uint64) uint16) error {
	switch old := t.entries[name]; {
	case c.HomeZone == "" || c.HomeZone == old.HomeZone:
		return nil
	case !c.Home && !old.HasHomes:
		return fmt.Errorf("%w: home_zone applies only to a linearizable bucket; set home too", ErrRefused)
	case len(zones) == 0:
		return fmt.Errorf("%w: home_zone needs members with zones; assign them with starling cluster set NODE --zone", ErrRefused)
	case !slices.Contains(zones, c.HomeZone):
		return fmt.Errorf("%w: no member is in zone %.80q; set home_zone to one of %s", ErrRefused, c.HomeZone, strings.Join(zones, ", "))
	}
	for _, other := range t.Names() {
		if zone := t.entries[other].HomeZone; other != name && zone != "" && zone != c.HomeZone && hasSamePartitions(name, other, partitionOf) {
			return fmt.Errorf("%w: it shares its homes with bucket %s, which prefers zone %s; clear that bucket's home_zone first, "+
				"or use another bucket whose name ends in %s", ErrRefused, other, zone, kv.GroupAll)
		}
	}
	return nil
}

// hasSamePartitions reports whether two buckets both span all partitions, or lie in the same one.
func hasSamePartitions(a, b string, partitionOf func(hash uint64) uint16) bool {
	if kv.IsOneGroup(a) && kv.IsOneGroup(b) {
		return partitionOf(kv.Key{Bucket: a}.Hash()) == partitionOf(kv.Key{Bucket: b}.Hash())
	}
	return kv.IsOneGroup(a) == kv.IsOneGroup(b)
}
