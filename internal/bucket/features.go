package bucket

import (
	"fmt"

	"github.com/starling-kv/starling/kv"
)

// Features is a set of features that a request uses, and that a linked bucket may refuse.
type Features uint16

// The features that [LinkMode.CheckFeatures] decides on.
const (
	KeyExpiry Features = 1 << iota // an expiry of a whole key
	ValueTTL                       // an expiry of a single value, including the bucket's default TTL
	DataTypes                      // counters and collections
	Locks                          // a client's exclusive write
	Homes
	AtomicBatches
	RedisPort
	OwnN           // a write with another n than its bucket's
	MergingRestore // a restore that keeps the versions in the backup
	PolicyChange
	Deletion // of the bucket
)

// If returns f if isUsed is true, and the empty set otherwise.
func (f Features) If(isUsed bool) Features {
	if isUsed {
		return f
	}
	return 0
}

// FindFeatures returns the features that operations use.
func FindFeatures(ops []kv.Op) (used Features) {
	for i := range ops {
		op := &ops[i]
		isItem := op.Item.Kind != 0 && op.Item.Kind != kv.ItemReceipt
		used |= DataTypes.If(isItem || op.Verb == kv.VerbAdd)
		used |= KeyExpiry.If(op.Verb == kv.VerbExpire)
		used |= ValueTTL.If(op.Verb == kv.VerbSet && op.Ends != 0)
	}
	return used
}

// LinkMode says whether a bucket is linked to another cluster, and if so, whether it allows TTLs or data types.
type LinkMode string

// The link modes. Their values appear in the JSON of the admin API.
const (
	Unlinked        LinkMode = ""
	LinkedWithTTLs  LinkMode = "ttl"
	LinkedWithTypes LinkMode = "types"
	// LinkedWithNeither results from concurrent requests to add links of both kinds.
	LinkedWithNeither LinkMode = "neither"
)

// LinkMode returns the mode of the bucket's links.
func (e Entry) LinkMode() LinkMode {
	switch {
	case !e.IsLinked():
		return Unlinked
	case e.AllowsTypes():
		return LinkedWithTypes
	case e.AllowsTTLs():
		return LinkedWithTTLs
	}
	return LinkedWithNeither
}

// FindLinkMode returns the mode of a bucket's links. In a cluster without links, it skips the lookup.
func (t Table) FindLinkMode(name string) LinkMode {
	if t.linked == nil {
		return Unlinked
	}
	return t.entries[name].LinkMode()
}

// HasFixedN reports whether old data must be written again with the bucket's n, whatever n it was written with.
func (e Entry) HasFixedN() bool { return e.HasHomes || e.ReplicasOnly || e.IsLinked() }

// CheckFeatures is the one place that decides what a linked bucket refuses. Its error has the code [kv.CodeLinkedBucket].
//
// A whole key must never expire, whether by its own expiry or with its value. Otherwise:
//
//  1. One cluster renews a set, and the link is down.
//  2. The set expires in the other cluster, which collects its members.
//  3. The renewal arrives, but the unchanged members are not sent again, so the clusters differ forever.
func (m LinkMode) CheckFeatures(name string, used Features) error {
	const removeLinks = "first remove its links with starling link remove"
	var feature, alternative string
	switch {
	case m == Unlinked:
		return nil
	case used&DataTypes != 0 && m != LinkedWithTypes:
		feature, alternative = "counters and collections", "keep them in a bucket that is linked with --types"
	case used&ValueTTL != 0 && m != LinkedWithTTLs:
		feature, alternative = "TTLs together with data types", "keep expiring values in a bucket that is linked without --types"
	case used&KeyExpiry != 0:
		feature, alternative = "the expiry of whole keys", "delete the key, or PUT a value with a ttl in a bucket that is linked without --types"
	case used&Locks != 0:
		feature, alternative = "exclusive=true or If-None-Match: *", "keep locks and unique names in a bucket without links, in one cluster"
	case used&(Homes|AtomicBatches) != 0:
		feature, alternative = "homes and atomic batches", "use a linearizable bucket without links, and replicate it to a standby"
	case used&RedisPort != 0:
		feature, alternative = "Redis commands", "use HTTP, or a database without links that is replicated to a standby"
	case used&OwnN != 0:
		feature, alternative = "writes with their own n", "omit n, or change the bucket's n"
	case used&MergingRestore != 0:
		feature, alternative = "restores that merge old versions", "add --deleted, --into or --rewind, or select another bucket with --bucket"
	case used&PolicyChange != 0:
		feature, alternative = "a change of its policy", removeLinks
	case used&Deletion != 0:
		feature, alternative = "being deleted", removeLinks
	default:
		return nil
	}
	return &kv.Error{
		Code: kv.CodeLinkedBucket, Outcome: kv.NotApplied,
		Message: fmt.Sprintf("bucket %s is linked to another cluster, so it does not support %s: %s", name, feature, alternative),
	}
}

// CheckFeatures is [LinkMode.CheckFeatures] for a bucket of the table.
func (t Table) CheckFeatures(name string, used Features) error {
	return t.FindLinkMode(name).CheckFeatures(name, used)
}

// findFeatures returns the features that the change uses in the bucket e.
func (c Change) findFeatures(e Entry) Features {
	setsPolicy := e.Deleted || !c.KeepPolicy
	return Homes.If(c.Home) | ValueTTL.If(c.TTL != 0) | PolicyChange.If(setsPolicy && c.Policy != e.Policy())
}
