// Package keyfilter keeps a growable Bloom filter of storage keys for each leaf of a partition's Merkle tree.
//
// The store uses the filters to tell a key that never existed from a key whose record the disk may have lost,
// without reading the disk. A filter has no false negatives. Filters live only in memory, so after a restart
// a leaf's filter matches every key until the store has verified the leaf and rebuilt the filter. So does the
// filter of a leaf that does not fit into the [Budget].
package keyfilter

import (
	"math/bits"

	"github.com/starling-kv/starling/merkle"
)

// Budget limits the memory that the filters of all partitions take in addition to their fixed size. It is not safe for
// concurrent use.
type Budget struct {
	Limit, Used int // in bytes
}

const wordBytes = 8

// Filters holds a Bloom filter for each Merkle leaf of one partition. It is not safe for concurrent use.
type Filters struct {
	first [merkle.Leaves]uint64 // each leaf's initial Bloom filter, a single 64-bit word
	more  *[merkle.Leaves]chain // further Bloom filters; nil until a leaf outgrows its first one

	budget *Budget
}

// A chain holds the Bloom filters that were added as a leaf grew, each sized for the leaf's record count at the time.
// Each filter is preceded by its length. They share one slice because the garbage collector would otherwise visit
// hundreds of thousands of small objects in every cycle.
type chain []uint64

// cut splits the chain into its oldest filter and the rest. The chain must not be empty.
func (c chain) cut() (bloomFilter, chain) {
	end := 1 + c[0]
	return bloomFilter(c[1:end]), c[end:]
}

func (k *Filters) chainOf(leaf uint8) chain {
	if k.more == nil {
		return nil
	}
	return k.more[leaf]
}

// addFilter appends an empty filter for n keys to a leaf's chain, and returns that filter. It returns nil if the
// budget has no room.
func (k *Filters) addFilter(leaf uint8, n int) bloomFilter {
	if k.budget.Used+bytesFor(n) > k.budget.Limit {
		return nil
	}
	k.budget.Used += bytesFor(n)
	if k.more == nil {
		k.more = new([merkle.Leaves]chain)
	}
	old, words := k.more[leaf], wordsFor(n)
	grown := make(chain, len(old)+1+words)
	copy(grown, old)
	grown[len(old)], k.more[leaf] = uint64(words), grown
	return bloomFilter(grown[len(old)+1:])
}

// ResetLeaf replaces all Bloom filters of a Merkle leaf with the given 64-bit filter. The value 0 matches no
// key, and [MatchAll] matches every key.
func (k *Filters) ResetLeaf(leaf uint8, first uint64) {
	if k.more != nil {
		k.budget.Used -= wordBytes * len(k.more[leaf])
		k.more[leaf] = nil
	}
	k.first[leaf] = first
}

// Has reports whether the key with the given hash may have been added to a leaf.
func (k *Filters) Has(leaf uint8, hash uint64) bool {
	for f, rest := bloomFilter(k.first[leaf:int(leaf)+1]), k.chainOf(leaf); !f.mayContain(hash); f, rest = rest.cut() {
		if len(rest) == 0 {
			return false
		}
	}
	return true
}

// Add adds a key hash to the Bloom filters of a Merkle leaf. records is the number of records in the leaf,
// including the new one.
func (k *Filters) Add(leaf uint8, hash uint64, records int) {
	if k.Has(leaf, hash) {
		return
	}
	last, capacity := bloomFilter(k.first[leaf:int(leaf)+1]), firstFilterKeys
	for rest := k.chainOf(leaf); len(rest) > 0; {
		last, rest = rest.cut()
		capacity += last.capacity()
	}
	if records > capacity && k.first[leaf] != MatchAll {
		if last = k.addFilter(leaf, records); last == nil {
			k.ResetLeaf(leaf, MatchAll)
			return
		}
	}
	last.addHash(hash)
}

// ReplaceLeaf rebuilds the filters of a leaf from the hashes of all its keys.
func (k *Filters) ReplaceLeaf(leaf uint8, hashes []uint64) {
	k.ResetLeaf(leaf, 0)
	for _, hash := range hashes {
		k.Add(leaf, hash, len(hashes))
	}
}

// NeedsRebuild reports whether a leaf's filters match many absent keys, and the budget has room for new ones. Removed keys
// stay in a filter, so it also fills up in a leaf that does not grow.
func (k *Filters) NeedsRebuild(leaf uint8, records int) bool {
	rest := k.chainOf(leaf)
	// Each record may add a hash for its collection. Without room for those, the leaf would be scanned in vain again and again.
	if k.budget.Used-wordBytes*len(rest)+bytesFor(2*records) > k.budget.Limit {
		return false
	}
	for len(rest) > 0 {
		var f bloomFilter
		if f, rest = rest.cut(); f.isOverfull() {
			return true
		}
	}
	return bits.OnesCount64(k.first[leaf]) > firstFilterKeys*numProbes
}

// NewFilters returns the filters for one partition. If the partition is fresh, that is, known to be empty, they
// match no key. Otherwise they match every key until [Filters.ReplaceLeaf] is called.
func NewFilters(fresh bool, budget *Budget) *Filters {
	k := &Filters{budget: budget}
	for leaf := range k.first {
		if !fresh {
			k.first[leaf] = MatchAll
		}
	}
	return k
}

const (
	numProbes       = 8
	firstFilterKeys = 6  // capacity of a leaf's first filter, in keys
	bitsPerKey      = 16 // Bloom filter bits per key, once a leaf has outgrown its first filter
	// LargeLeaf is the number of records above which a Merkle leaf is slow to scan. A Bloom filter false
	// positive causes a scan, so such a leaf gets larger filters (bitsPerKeyLarge).
	LargeLeaf       = 1024
	bitsPerKeyLarge = 32
	// MatchAll is a 64-bit Bloom filter that matches every key. It is used for a Merkle leaf whose keys are
	// unknown.
	MatchAll = ^uint64(0)
)

// bloomFilter is a Bloom filter over the hashes of storage keys.
type bloomFilter []uint64

// capacity returns the number of keys that the filter is sized for.
func (f bloomFilter) capacity() int {
	if n := 64 * len(f) / bitsPerKey; n <= LargeLeaf {
		return n
	}
	return 64 * len(f) / bitsPerKeyLarge
}

// isOverfull estimates whether more than 9/16 of the bits are set, so that over 1% of absent keys match. A filter within
// its capacity has at most half of them set.
func (f bloomFilter) isOverfull() bool {
	const sampleWords, maxBitsPerWord = 16, 36
	sample, set := f[:min(len(f), sampleWords)], 0
	for _, word := range sample {
		set += bits.OnesCount64(word)
	}
	return set > maxBitsPerWord*len(sample)
}

func (f bloomFilter) addHash(hash uint64) {
	step := hash>>32 | 1
	for range numProbes {
		f[hash>>6%uint64(len(f))] |= 1 << (hash % 64)
		hash += step
	}
}

func (f bloomFilter) mayContain(hash uint64) bool {
	step := hash>>32 | 1
	for range numProbes {
		if f[hash>>6%uint64(len(f))]&(1<<(hash%64)) == 0 {
			return false
		}
		hash += step
	}
	return true
}

// bytesFor returns the memory that a filter for n keys adds to a chain.
func bytesFor(n int) int { return wordBytes * (1 + wordsFor(n)) }

// wordsFor returns the length of a filter for n keys.
func wordsFor(n int) int {
	perKey := bitsPerKey
	if n > LargeLeaf {
		perKey = bitsPerKeyLarge
	}
	return (n*perKey + 63) / 64
}
