package backup

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"math/bits"
	"net/url"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/internal/base/wire"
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

// WriteIndex writes an index as text that can be read without Starling. The first line is JSON and lists the
// pack files. Each further line describes a record: its digest, the zero-based number of its pack, its bucket
// and key and, for a collection item, its kind and name.
func WriteIndex(w io.Writer, packs []Pack, entries iter.Seq[Entry]) error {
	head, outlines := indexHeader{packs, []byte{outlineVersion}}, outlineCodec{}
	for e := range entries {
		head.Outlines = outlines.appendOutline(head.Outlines, e.Outline)
	}
	if err := json.NewEncoder(w).Encode(head); err != nil {
		return err
	}
	var line []byte
	for e := range entries {
		line = appendEntry(line[:0], e)
		if _, err := w.Write(line); err != nil {
			return err
		}
	}
	return nil
}

func appendEntry(dst []byte, e Entry) []byte {
	var digest [8]byte
	binary.BigEndian.PutUint64(digest[:], e.Digest)
	dst = append(hex.AppendEncode(dst, digest[:]), ' ')
	dst = append(strconv.AppendInt(dst, int64(e.Pack), 10), ' ')
	dst = append(append(append(dst, e.Key.Bucket...), '/'), kv.EscapeName(e.Key.Name)...)
	if e.Key.Kind != 0 {
		dst = append(append(append(append(dst, ' '), e.Key.Kind.String()...), ' '), kv.EscapeName(e.Key.Item)...)
	}
	return append(dst, '\n')
}

// ReadIndex returns a whole index in memory; see [ScanIndex].
func ReadIndex(text io.Reader, fileSize int) (x Index, err error) {
	err = ScanIndex(text, fileSize, func(p Pack) { x.Packs = append(x.Packs, p) }, func(e Entry) { x.Entries = append(x.Entries, e) })
	if err != nil {
		return Index{}, err
	}
	return x, nil
}

// ScanIndex parses the output of [WriteIndex], and passes on first its packs and then its entries. fileSize is the size of the
// compressed file, and ScanIndex allocates at most a fixed multiple of it.
func ScanIndex(text io.Reader, fileSize int, onPack func(Pack), onEntry func(Entry)) error {
	lines := bufio.NewScanner(text)
	lines.Buffer(nil, maxEntryLine+packListExpansion*fileSize)
	if !lines.Scan() {
		return indexError(cmp.Or(lines.Err(), errors.New("an empty index")), fileSize)
	}
	var head indexHeader
	if err := json.Unmarshal(lines.Bytes(), &head); err != nil {
		return wrapDamaged(err)
	}
	for _, p := range head.Packs {
		onPack(p)
	}
	return head.scanEntries(lines, fileSize, onEntry)
}

func (h indexHeader) scanEntries(lines *bufio.Scanner, fileSize int, onEntry func(Entry)) error {
	encoded, hasOutlines := bytes.CutPrefix(h.Outlines, []byte{outlineVersion}) // they stay unknown if another release wrote the index
	rd, outlines := wire.NewReader(encoded), outlineCodec{}
	for count := 0; lines.Scan(); count++ {
		if count >= fileSize/minBytesPerEntry || len(lines.Bytes()) > maxEntryLine {
			return indexError(bufio.ErrTooLong, fileSize)
		}
		e, err := parseEntry(lines.Text())
		if err == nil && e.Pack >= len(h.Packs) {
			err = fmt.Errorf("pack %d is not listed", e.Pack)
		}
		if err != nil {
			return wrapDamaged(fmt.Errorf("index line %.100q: %w", lines.Text(), err))
		}
		if hasOutlines {
			e.Outline = outlines.readOutline(rd)
		}
		onEntry(e)
	}
	if err := lines.Err(); err != nil {
		return indexError(err, fileSize)
	}
	if err := rd.Close(); hasOutlines && err != nil {
		return wrapDamaged(err)
	}
	return nil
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
