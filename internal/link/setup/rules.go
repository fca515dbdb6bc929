package setup

import (
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// description is what one cluster reports about itself and a bucket.
type description struct {
	Cluster  ring.ClusterID `json:"cluster"`
	Endpoint Endpoint       `json:"endpoint"`
	Policy   bucket.Policy  `json:"policy"`
	Links    []linkSummary  `json:"links"`
}

// linkSummary is a link without its addresses and credentials.
type linkSummary struct {
	ID       bucket.LinkID    `json:"id"`
	Peer     ring.ClusterID   `json:"peer"`
	PeerName string           `json:"peer_name"`
	State    bucket.LinkState `json:"state"`
	Types    bool             `json:"types"`
	IsJoiner bool             `json:"is_joiner"`

	IsRolledBack bool `json:"is_rolled_back"`
}

func (d description) findLinkTo(peer ring.ClusterID) linkSummary {
	for _, l := range d.Links {
		if l.Peer == peer {
			return l
		}
	}
	return linkSummary{}
}

// chooseLink returns this cluster's end of the link that an add continues or updates. Its ID is zero if the link is new.
func chooseLink(name string, own, peer description, types bool) (linkSummary, error) {
	ours, theirs := own.findLinkTo(peer.Cluster), peer.findLinkTo(own.Cluster)
	switch {
	case own.Cluster == peer.Cluster:
		return ours, newRefusal("the peer is this cluster, or a copy of its disks: join from a cluster that was created separately")
	case own.Policy != peer.Policy:
		return ours, newRefusal("the bucket's policy is %v here and %v in the peer: create it here with %s",
			own.Policy, peer.Policy, shell.Command("starling bucket set %s --policy "+peer.Policy.String(), name))
	case ours.IsRolledBack:
		return ours, errRolledBack
	case theirs.IsRolledBack:
		return ours, errPeerRolledBack
	case theirs.ID != 0 && theirs.ID != ours.ID:
		return ours, newRefusal("the peer has an earlier link to this cluster: unless this cluster is a copy, "+
			"run %s there", shell.Command("starling link remove %s --local", name, theirs.PeerName))
	case ours.ID == 0:
		return linkSummary{State: bucket.LinkAdding, Types: types, IsJoiner: true}, nil
	}
	return ours, checkRepetition(ours, theirs, types)
}

func checkRepetition(ours, theirs linkSummary, types bool) error {
	isActive := ours.State == bucket.LinkActive
	switch {
	case ours.State == bucket.LinkRemoving:
		return errRemoving
	case !ours.IsJoiner && (!isActive || theirs.State == bucket.LinkAdding):
		return newRefusal("the peer has not finished joining this cluster: repeat starling link add there, or run starling link remove")
	case isActive && theirs.State != bucket.LinkActive:
		// The peer may have collected tombstones since, so this cluster's records could bring deleted data back.
		return newRefusal("the peer has removed or lost the link: run starling link remove --local here; " +
			"then, if this cluster has the data to keep, run starling link add in the peer")
	case types != ours.Types && (types || !isActive):
		return newRefusal("the link was added with another setting of --types: use that one, or run starling link remove first")
	}
	return nil
}

var (
	errRolledBack     = newRefusal("this cluster %s: %s", link.RollbackCauses, link.RollbackRemedy)
	errPeerRolledBack = newRefusal("the peer %s: keep this cluster's data, and run starling link status in the peer", link.RollbackCauses)
)

var errRemoving = newRefusal("a link of the bucket is still being removed: start every node, and repeat the command")

// checkEntry returns an error unless a bucket's properties and other links allow the link l to become active.
func checkEntry(name string, e *bucket.Entry, l bucket.Link, policy bucket.Policy) error {
	switch {
	case e.HasHomes || kv.HasSlots(name):
		return newRefusal("bucket %s is linearizable, so it cannot be linked: replicate it to a standby", name)
	case e.Policy() != policy:
		return newRefusal("the bucket's policy has changed meanwhile: repeat the command")
	case l.Types && e.TTL != 0:
		return newRefusal("bucket %s has a default TTL: omit --types, or remove the TTL with starling bucket set", name)
	}
	for _, other := range e.Links() {
		if err := checkOtherLink(l, other); err != nil {
			return err
		}
	}
	return nil
}

func checkOtherLink(l, other bucket.Link) error {
	switch {
	case other.State == bucket.LinkRemoving:
		return errRemoving
	case other.ID == l.ID:
		return nil
	case l.IsJoiner || other.PeerCluster == l.PeerCluster:
		return newRefusal("the bucket is already linked to %s: run starling link add in a cluster where it has no link and no data", other.Peer)
	case other.IsJoiner && other.State == bucket.LinkAdding:
		return newRefusal("the bucket is still joining %s: finish or remove that link first", other.Peer)
	case other.Types != l.Types:
		return newRefusal("the bucket's link to %s has --types=%v: use the same setting", other.Peer, other.Types)
	}
	return nil
}

// findSmallestN returns the smallest n that a record of the bucket may have. During a migration, links use a majority for
// every n that is involved, until the records have the new one.
func findSmallestN(e *bucket.Entry, defaultN int) int {
	return slices.Min(listFactors(e, defaultN))
}

func listFactors(e *bucket.Entry, defaultN int) []int {
	return append(e.Factors.All(), e.NOrDefault(defaultN))
}

// checkRecord returns an error if an existing record rules out the link l. n is the result of [findSmallestN].
func checkRecord(l bucket.Link, n int, key kv.Key, r *kv.Record) error {
	const (
		orDelete = "delete such keys and wait for their garbage collection (see --reap-after in starling bucket set)"
		orCopy   = "export the bucket and import it into a new linked bucket, or " + orDelete
	)
	var problem, remedy string
	switch used := findFeatures(key, r); {
	case l.IsJoiner:
		problem = "has a value or a tombstone, but the joining bucket must be empty"
		remedy = "if this cluster has the data to keep, run the command in the other cluster; " +
			"if you have emptied the bucket, wait for its garbage collection, which takes its --reap-after and at least four minutes; " +
			`otherwise export the bucket, and follow "Join again" in the manual's page on links`
	case used&bucket.KeyExpiry != 0, l.Types && r.Notes != nil && r.Notes.Cut != 0:
		problem, remedy = "has or had an expiry of the whole key", orCopy
	case used&(bucket.Locks|bucket.Homes) != 0:
		problem, remedy = "holds the state of an exclusive or linearizable write", orCopy
	case used&bucket.DataTypes != 0 && !l.Types:
		problem, remedy = "is or was a counter or a collection", "add --types, or "+orDelete
	case used&bucket.ValueTTL != 0 && l.Types:
		problem, remedy = "has a TTL", "omit --types, or write such keys again without a TTL"
	case int(r.NMax) < n: // a majority of the bucket's replicas need not know of its deletion
		problem, remedy = fmt.Sprintf("was written with n=%d, below the bucket's %d", r.NMax, n), "write such keys again without n"
	default:
		return nil
	}
	return newRefusal("key %.200q %s: %s", key.Name, problem, remedy)
}

// findFeatures returns the features that have left their traces in a record.
func findFeatures(key kv.Key, r *kv.Record) bucket.Features {
	used := bucket.DataTypes.If(key.Kind != 0 && key.Kind != kv.ItemReceipt) | bucket.Homes.If(r.Home != nil)
	if r.Notes != nil {
		used |= bucket.DataTypes.If(len(r.Notes.Base)+len(r.Notes.Void) > 0)
	}
	for i := range r.Live {
		s := &r.Live[i].Value
		used |= bucket.KeyExpiry.If(s.Kind == kv.KindEnd) | bucket.DataTypes.If(s.Kind == kv.KindTotal)
		if key.Kind == 0 {
			used |= bucket.ValueTTL.If(s.Kind == kv.KindValue && s.Expires != 0) | bucket.Locks.If(s.Kind == kv.KindTombstone && len(s.Meta) > 0)
		}
	}
	return used
}
