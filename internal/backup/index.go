package backup

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Index maps each record in a range of partitions to the pack (a file of records) that holds it.
type Index struct {
	Packs   []Pack
	Entries []Entry
}

// Pack describes a file of records.
type Pack struct {
	Name    string `json:"name"`
	Records int    `json:"records"` // number of records in the file, including those that later backups have superseded
	Bytes   uint64 `json:"bytes"`
}

// Entry holds the key and digest of a record, and the pack that contains it.
type Entry struct {
	Key    kv.Key
	Digest uint64
	Pack   int // position in Index.Packs
	// Outline is nil if it is unknown, as in an index from a release before 0.6.
	Outline *Outline
}

// Space is the number of partitions of a cluster, a power of two.
type Space int

// Partition returns the partition of a key.
func (s Space) Partition(k kv.Key) int {
	return int(k.Hash() >> (64 - bits.TrailingZeros(uint(s)))) // with one partition, the shift by 64 yields 0
}

// indexHeader is the first line of an index.
type indexHeader struct {
	Packs []Pack `json:"packs"`
	// Outlines are not part of the lines that they describe, because earlier releases refuse a line with more fields.
	Outlines []byte `json:"outlines,omitempty"`
}

// Encode returns the index as text that can be read without Starling. The first line is JSON and lists the
// pack files. Each further line describes a record: its digest, the zero-based number of its pack, its bucket
// and key and, for a collection item, its kind and name.
func (x Index) Encode() ([]byte, error) {
	var out bytes.Buffer
	head, err := json.Marshal(indexHeader{x.Packs, encodeOutlines(x.Entries)})
	if err != nil {
		return nil, err
	}
	out.Write(head)
	out.WriteByte('\n')
	for _, e := range x.Entries {
		out.Write(appendEntry(out.AvailableBuffer(), e))
	}
	return out.Bytes(), nil
}

func appendEntry(dst []byte, e Entry) []byte {
	dst = fmt.Appendf(dst, "%016x ", e.Digest)
	dst = append(strconv.AppendInt(dst, int64(e.Pack), 10), ' ')
	dst = append(append(append(dst, e.Key.Bucket...), '/'), kv.EscapeName(e.Key.Name)...)
	if e.Key.Kind != 0 {
		dst = append(append(append(append(dst, ' '), e.Key.Kind.String()...), ' '), kv.EscapeName(e.Key.Item)...)
	}
	return append(dst, '\n')
}

// ReadIndex parses the output of [Index.Encode]. fileSize is the size of the compressed file, and ReadIndex
// allocates at most a fixed multiple of it.
func ReadIndex(text io.Reader, fileSize int) (Index, error) {
	var x Index
	lines := bufio.NewScanner(text)
	lines.Buffer(nil, maxEntryLine+packListExpansion*fileSize)
	if !lines.Scan() {
		return x, indexError(cmp.Or(lines.Err(), errors.New("an empty index")), fileSize)
	}
	var head indexHeader
	if err := json.Unmarshal(lines.Bytes(), &head); err != nil {
		return x, wrapDamaged(err)
	}
	x.Packs = head.Packs
	for lines.Scan() {
		if len(x.Entries) >= fileSize/minBytesPerEntry || len(lines.Bytes()) > maxEntryLine {
			return x, indexError(bufio.ErrTooLong, fileSize)
		}
		e, err := parseEntry(lines.Text())
		if err == nil && e.Pack >= len(x.Packs) {
			err = fmt.Errorf("pack %d is not listed", e.Pack)
		}
		if err != nil {
			return x, wrapDamaged(fmt.Errorf("index line %.100q: %w", lines.Text(), err))
		}
		x.Entries = append(x.Entries, e)
	}
	if err := lines.Err(); err != nil {
		return x, indexError(err, fileSize)
	}
	return x, decodeOutlines(head.Outlines, x.Entries)
}

func indexError(err error, fileSize int) error {
	if errors.Is(err, bufio.ErrTooLong) {
		err = fmt.Errorf("an index expands beyond the limit for a file of %d bytes", fileSize)
	}
	return wrapDamaged(err)
}

func parseEntry(line string) (e Entry, err error) {
	fields := strings.Split(line, " ")
	if len(fields) != 3 && len(fields) != 5 {
		return e, errors.New("expected three or five fields")
	}
	if e.Digest, err = strconv.ParseUint(fields[0], 16, 64); err != nil {
		return e, err
	}
	if e.Pack, err = strconv.Atoi(fields[1]); err != nil || e.Pack < 0 {
		return e, errors.New("the second field is not a pack number")
	}
	bucket, name, _ := strings.Cut(fields[2], "/")
	e.Key.Bucket = bucket
	if e.Key.Name, err = url.PathUnescape(name); err != nil {
		return e, err
	}
	if len(fields) == 5 {
		if e.Key.Kind, err = kv.ParseItemKind(fields[3]); err != nil {
			return e, err
		}
		if e.Key.Item, err = url.PathUnescape(fields[4]); err != nil {
			return e, err
		}
	}
	return e, e.Key.Validate()
}

// ByPartition returns the index entries by partition, for the partitions in the range [first, last].
func (x Index) ByPartition(space Space, first, last int) map[int][]Entry {
	out := make(map[int][]Entry)
	for _, e := range x.Entries {
		if p := space.Partition(e.Key); first <= p && p <= last {
			out[p] = append(out[p], e)
		}
	}
	return out
}

// ByPack returns the entries for which keep returns true, as one map for each pack file.
func (x Index) ByPack(keep func(kv.Key) bool) []map[kv.Key]Entry {
	out := make([]map[kv.Key]Entry, len(x.Packs))
	for _, e := range x.Entries {
		if !keep(e.Key) {
			continue
		}
		if out[e.Pack] == nil {
			out[e.Pack] = make(map[kv.Key]Entry)
		}
		out[e.Pack][e.Key] = e
	}
	return out
}

// TreeOf returns the Merkle tree that a node would have for the entries, which must all belong to one
// partition.
func TreeOf(entries []Entry) (t merkle.Tree) {
	for _, e := range entries {
		t.Apply(merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest))
	}
	return t
}

// Compact returns x without the pack files that no entry refers to. It also sorts the entries by key, which
// makes the index compress best.
func (x Index) Compact() Index {
	used := x.entriesPerPack()
	position := make([]int, len(x.Packs))
	out := Index{Entries: slices.Clone(x.Entries)}
	for i, p := range x.Packs {
		if used[i] > 0 {
			position[i] = len(out.Packs)
			out.Packs = append(out.Packs, p)
		}
	}
	for i := range out.Entries {
		out.Entries[i].Pack = position[out.Entries[i].Pack]
	}
	slices.SortFunc(out.Entries, func(a, b Entry) int { return a.Key.Compare(b.Key) })
	return out
}

// Bytes returns the total size of the index's pack files.
func (x Index) Bytes() (n uint64) {
	for _, p := range x.Packs {
		n += p.Bytes
	}
	return n
}

// Join returns an index with the packs and entries of both x and o.
func (x Index) Join(o Index) Index {
	out := Index{Packs: slices.Concat(x.Packs, o.Packs), Entries: slices.Clone(x.Entries)}
	for _, e := range o.Entries {
		e.Pack += len(x.Packs)
		out.Entries = append(out.Entries, e)
	}
	return out
}

// entriesPerPack counts the entries that refer to each pack.
func (x Index) entriesPerPack() []int {
	n := make([]int, len(x.Packs))
	for _, e := range x.Entries {
		n[e.Pack]++
	}
	return n
}

// Thresholds for merging packs, the files that hold records. Many small packs make a restore slow.
const (
	manyPacks     = 16 // if an index has more pack files than this, the smallest are merged
	packsPerMerge = 2  // number of small pack files that are merged during each backup
)

// WithoutStalePacks compacts a backup over time. It returns a copy of x that omits the records of some pack
// files, so that the next backup writes those records to a new pack. It selects:
//
//   - every pack in which most records are outdated;
//   - the smallest of the other packs, if there are more than manyPacks of them.
func (x Index) WithoutStalePacks() Index {
	used := x.entriesPerPack()
	stale := make([]bool, len(x.Packs))
	order := make([]int, 0, len(x.Packs)) // indexes of the packs in which at least half of the records are current
	for i, p := range x.Packs {
		if stale[i] = 2*used[i] < p.Records; !stale[i] {
			order = append(order, i)
		}
	}
	if len(order) > manyPacks {
		slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(used[a], used[b]) })
		for _, i := range order[:packsPerMerge] {
			stale[i] = true
		}
	}
	out := Index{Packs: x.Packs}
	for _, e := range x.Entries {
		if !stale[e.Pack] {
			out.Entries = append(out.Entries, e)
		}
	}
	return out
}
