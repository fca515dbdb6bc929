package keyfilter

import (
	"slices"

	"github.com/starling-kv/starling/merkle"
)

// Filters tells of most keys which the leaves of a partition lack that they never had
// them. That takes no look at the disk, which may have lost a record. It is kept in memory: of a
// leaf that held records when the store was opened nothing is known until [Store.CheckLeaf] has
// found it in order. How many items a key has is stored under a key of its own, which is
// known with the first of them.
type Filters struct {
	first [merkle.Leaves]uint64   // a filter of one word for each leaf
	more  map[uint8][]bloomFilter // those that follow it, each with room for as many keys as came before
}

// ResetLeaf makes the first filter of a leaf the only one.
func (k *Filters) ResetLeaf(leaf uint8, first uint64) {
	delete(k.more, leaf)
	k.first[leaf] = first
}

func (k *Filters) Has(leaf uint8, hash uint64) bool {
	return bloomFilter(k.first[leaf:int(leaf)+1]).mayContain(hash) ||
		slices.ContainsFunc(k.more[leaf], func(f bloomFilter) bool { return f.mayContain(hash) })
}

// Add adds a key to a leaf that has so many records with it.
func (k *Filters) Add(leaf uint8, hash uint64, records int) {
	if k.Has(leaf, hash) {
		return
	}
	last, capacity, more := bloomFilter(k.first[leaf:int(leaf)+1]), firstFilterKeys, k.more[leaf]
	for _, last = range more {
		capacity += last.capacity()
	}
	if records > capacity && k.first[leaf] != MatchAll {
		last = newBloomFilter(records)
		k.more[leaf] = append(more, last)
	}
	last.addHash(hash)
}

// ReplaceLeaf makes the keys of a leaf all that are known.
func (k *Filters) ReplaceLeaf(leaf uint8, hashes []uint64) {
	k.ResetLeaf(leaf, 0)
	for _, hash := range hashes {
		k.Add(leaf, hash, len(hashes))
	}
}

// NewFilters returns what is known of the keys of a partition: of a store that was never
// closed, that there are none.
func NewFilters(fresh bool) *Filters {
	k := &Filters{more: make(map[uint8][]bloomFilter)}
	for leaf := range k.first {
		if !fresh {
			k.first[leaf] = MatchAll
		}
	}
	return k
}

const (
	numProbes       = 8
	firstFilterKeys = 6    // that a word has room for
	bitsPerKey      = 16   // of the filters that follow
	LargeLeaf       = 1024 // records; a leaf of more takes long to compare, so it should rarely have to be
	bitsPerKeyLarge = 32
	MatchAll        = ^uint64(0)
)

// bloomFilter is a Bloom filter over the hashes of storage keys.
type bloomFilter []uint64

// capacity returns for how many keys it has room.
func (f bloomFilter) capacity() int {
	if n := 64 * len(f) / bitsPerKey; n <= LargeLeaf {
		return n
	}
	return 64 * len(f) / bitsPerKeyLarge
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

// newBloomFilter returns one with room for so many keys.
func newBloomFilter(n int) bloomFilter {
	bits := bitsPerKey
	if n > LargeLeaf {
		bits = bitsPerKeyLarge
	}
	return make(bloomFilter, (n*bits+63)/64)
}
