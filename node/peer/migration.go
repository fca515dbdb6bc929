package peer

import (
	"context"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// methodHasFallback is new in release 0.9.
const methodHasFallback transport.Method = 111

type bucketName string

// Append appends the encoded name.
func (n bucketName) Append(dst []byte) []byte { return wire.AppendString(dst, string(n)) }

func decodeBucketName(b []byte) (bucketName, error) {
	rd := wire.NewReader(b)
	name := bucketName(rd.String(kv.MaxBucketBytes))
	return name, rd.Finish("bucket name")
}

type fallbackPresence bool

// Append appends the encoded reply.
func (p fallbackPresence) Append(dst []byte) []byte { return wire.AppendBool(dst, bool(p)) }

func decodeFallbackPresence(b []byte) (bool, error) {
	rd := wire.NewReader(b)
	has := rd.Bool()
	return has, rd.Finish("presence of fallback records")
}

// HasFallbackRecords reports whether a node stores records of a bucket for other replicas, once its queued writes are stored.
func (c *Client) HasFallbackRecords(ctx context.Context, at kv.NodeID, bucket string) (bool, error) {
	return callDecoded(ctx, c, at, methodHasFallback, bucketName(bucket), decodeFallbackPresence)
}

func (s *Server) serveHasFallback(_ context.Context, _ kv.NodeID, name bucketName) (fallbackPresence, error) {
	has, err := s.HasFallbackRecords(string(name))
	return fallbackPresence(has), err
}
