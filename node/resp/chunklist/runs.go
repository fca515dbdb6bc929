package chunklist

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
)

// run is a range of consecutive chunk numbers, from first up to but not including end.
type run struct{ first, end uint64 }

// runs is a set of chunk numbers, stored as ranges in ascending order.
type runs []run

// withChunk returns rs with the chunk number at added. It may modify rs.
func (rs runs) withChunk(at uint64) runs {
	i, adjacent := slices.BinarySearchFunc(rs, at, func(r run, at uint64) int {
		switch {
		case r.end < at:
			return -1
		case r.first > at+1:
			return 1
		}
		return 0
	})
	if !adjacent {
		return slices.Insert(rs, i, run{at, at + 1})
	}
	r := &rs[i]
	r.first, r.end = min(r.first, at), max(r.end, at+1)
	if i+1 < len(rs) && rs[i+1].first == r.end {
		r.end = rs[i+1].end
		rs = slices.Delete(rs, i+1, i+2)
	}
	return rs
}

// indexOf returns the index of the run that contains the chunk number at, or -1.
func (rs runs) indexOf(at uint64) int {
	return slices.IndexFunc(rs, func(r run) bool { return r.first <= at && at < r.end })
}

// withoutChunk returns rs with the chunk number at removed. It may modify rs.
func (rs runs) withoutChunk(at uint64) runs {
	i := rs.indexOf(at)
	if i < 0 {
		return rs
	}
	r := rs[i]
	left := slices.DeleteFunc([]run{{r.first, at}, {at + 1, r.end}}, func(r run) bool { return r.first == r.end })
	return slices.Replace(rs, i, i+1, left...)
}

// mergeDownTo merges the two closest runs until at most limit runs remain. The numbers in the gap between two
// merged runs then count as empty chunks.
func (rs runs) mergeDownTo(limit int) runs {
	for len(rs) > limit {
		nearest := 1
		for i := range rs[1:] {
			if rs.gapBefore(i+1) < rs.gapBefore(nearest) {
				nearest = i + 1
			}
		}
		rs[nearest-1].end = rs[nearest].end
		rs = slices.Delete(rs, nearest, nearest+1)
	}
	return rs
}

// gapBefore returns the number of unused chunk numbers between the i-th run and the previous run.
func (rs runs) gapBefore(i int) uint64 { return rs[i].first - rs[i-1].end }

func (rs runs) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(rs)))
	for _, r := range rs {
		dst = binary.AppendUvarint(binary.BigEndian.AppendUint64(dst, r.first), r.end-r.first)
	}
	return dst
}

func readRuns(rd *wire.Reader) (rs runs) {
	for range rd.Count(9, maxDecodedElements) {
		r := run{first: rd.Uint64()}
		r.end = r.first + rd.Uvarint()
		rs = append(rs, r)
	}
	return rs
}

// chunkCount returns the total number of chunks in all runs.
func (rs runs) chunkCount() (n int) {
	for _, r := range rs {
		n += int(r.end - r.first)
	}
	return n
}

// nthChunk returns the number of the i-th chunk, or backPart if there are not that many chunks.
func (rs runs) nthChunk(i int) uint64 {
	for _, r := range rs {
		if n := int(r.end - r.first); i >= n {
			i -= n
			continue
		}
		return r.first + uint64(i)
	}
	return backPart
}
