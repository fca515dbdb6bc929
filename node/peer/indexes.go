package peer

import (
	"context"
	"encoding/binary"
	"maps"
	"math"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// These methods are new in release 0.9. Release 0.8 would take a query for a listing, so it must not arrive as methodNames.
const (
	methodQuery       transport.Method = 190
	methodIndexBuilds transport.Method = 191
)

// IndexBuild is the state of a secondary index on one node.
type IndexBuild struct {
	ID       index.ID
	Progress float64           // from 0 to 1, which means complete
	Skipped  map[uint16]uint64 // by partition, the keys with a value that the index has skipped
}

type indexBuilds []IndexBuild

// Append appends the encoded reply.
func (all indexBuilds) Append(dst []byte) []byte {
	return wire.AppendList(dst, all, func(dst []byte, b IndexBuild) []byte {
		dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, uint64(b.ID)), math.Float64bits(b.Progress))
		return wire.AppendList(dst, slices.Sorted(maps.Keys(b.Skipped)), func(dst []byte, partition uint16) []byte {
			return binary.AppendUvarint(binary.BigEndian.AppendUint16(dst, partition), b.Skipped[partition])
		})
	})
}

func decodeIndexBuilds(b []byte) ([]IndexBuild, error) {
	rd := wire.NewReader(b)
	all := wire.ReadList(rd, 17, len(b), func() IndexBuild {
		build := IndexBuild{ID: index.ID(rd.Uint64()), Progress: math.Float64frombits(rd.Uint64()), Skipped: make(map[uint16]uint64)}
		for range rd.Count(3, len(b)) {
			partition := rd.Uint16()
			build.Skipped[partition] = rd.Uvarint()
		}
		rd.RejectIf(!(build.Progress >= 0 && build.Progress <= 1))
		return build
	})
	return all, rd.FinishExtensible("index builds")
}

// FetchIndexBuilds asks a node for the state of a bucket's secondary indexes.
func (c *Client) FetchIndexBuilds(ctx context.Context, from kv.NodeID, bucket string) ([]IndexBuild, error) {
	return callDecoded(ctx, c, from, methodIndexBuilds, bucketName(bucket), decodeIndexBuilds)
}

func (s *Server) serveIndexBuilds(_ context.Context, _ kv.NodeID, name bucketName) (indexBuilds, error) {
	return s.IndexBuilds(string(name))
}
