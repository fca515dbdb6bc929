package peer

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Hub tracks the pub/sub subscriptions of this node's Redis clients.
type Hub interface {
	// Deliver queues a message for the clients that subscribe to the channel and may read the bucket, and
	// returns their number. It does not wait for the clients.
	Deliver(bucket string, channel, encodable []byte) (receivers int)
	// DeliverOnce delivers the messages of a [Batch], unless a batch with this id was already delivered.
	DeliverOnce(id uint64, bucket string, parts [][]byte)
	// Audience counts this node's subscribers. The hub defines the encoding of the query and of the result.
	Audience(question []byte) (answer []byte)
}

// Publication is a pub/sub message for the subscribers on all nodes.
type Publication struct {
	Bucket           string // bucket of the Redis database in which the message was published
	Channel, Message []byte
}

// Append appends the encoding of p.
func (p Publication) Append(dst []byte) []byte {
	return wire.AppendBytes(wire.AppendBytes(wire.AppendString(dst, p.Bucket), p.Channel), p.Message)
}

const maxPublication = 16 << 20 // size limit in bytes, for the channel and for the message

func decodePublication(b []byte) (Publication, error) {
	rd := wire.NewReader(b)
	p := Publication{Bucket: rd.String(kv.MaxBucketBytes), Channel: rd.Bytes(maxPublication), Message: rd.Bytes(maxPublication)}
	return p, closeMessage(rd, "message to clients")
}

// Publish asks a node to deliver a pub/sub message, and returns the number of its clients that received the
// message.
func (c *Client) Publish(ctx context.Context, to kv.NodeID, p Publication) (receivers int, err error) {
	b, err := c.call(ctx, to, methodPublish, p)
	if err != nil {
		return 0, err
	}
	rd := wire.NewReader(b)
	return int(rd.Uvarint()), closeMessage(rd, "answer to a message to clients")
}

func (s *Server) handlePublish(req *transport.Request) {
	p, err := decodePublication(req.Body)
	receivers := 0
	if err == nil && s.Hub != nil {
		receivers = s.Hub.Deliver(p.Bucket, p.Channel, p.Message)
	}
	s.replyBytes(req, binary.AppendUvarint(nil, uint64(receivers)), err)
}

// Batch holds the pub/sub messages that one script has published.
type Batch struct {
	ID     uint64
	Bucket string
	Parts  [][]byte // alternating channels and messages
}

// Batches is a list of batches that must be delivered in order.
type Batches []Batch

// Append appends the encoding of all.
func (all Batches) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(all)))
	for _, b := range all {
		dst = wire.AppendString(binary.BigEndian.AppendUint64(dst, b.ID), b.Bucket)
		dst = binary.AppendUvarint(dst, uint64(len(b.Parts)/2))
		for _, part := range b.Parts {
			dst = wire.AppendBytes(dst, part)
		}
	}
	return dst
}

func decodeBatches(body []byte) (all Batches, err error) {
	const minBatch, minMessage = 10, 2 // smallest encoded sizes, in bytes
	rd := wire.NewReader(body)
	for range rd.Count(minBatch, len(body)) {
		b := Batch{ID: rd.Uint64(), Bucket: rd.String(kv.MaxBucketBytes)}
		for range rd.Count(minMessage, len(body)) {
			b.Parts = append(b.Parts, rd.Bytes(len(body)), rd.Bytes(len(body)))
		}
		all = append(all, b)
	}
	return all, closeMessage(rd, "messages of scripts")
}

// PublishBatches asks a node to deliver batches of pub/sub messages to its clients. A node of release 0.3
// lacks this method, so it is sent the messages one by one.
func (c *Client) PublishBatches(ctx context.Context, to kv.NodeID, all Batches) error {
	_, err := c.call(ctx, to, methodPublishBatches, all)
	if !isUnknownMethod(err) {
		return err
	}
	for _, b := range all {
		for m := range slices.Chunk(b.Parts, 2) {
			if _, err := c.Publish(ctx, to, Publication{Bucket: b.Bucket, Channel: m[0], Message: m[1]}); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s *Server) handlePublishBatches(req *transport.Request) {
	all, err := decodeBatches(req.Body)
	if err == nil && s.Hub != nil {
		for _, b := range all {
			s.Hub.DeliverOnce(b.ID, b.Bucket, b.Parts)
		}
	}
	s.replyBytes(req, nil, err)
}

// Audience asks a node to count its pub/sub subscribers. See [Hub].
func (c *Client) Audience(ctx context.Context, to kv.NodeID, question []byte) (answer []byte, err error) {
	return c.call(ctx, to, methodAudience, rawMessage(question))
}

// rawMessage is a message that is already encoded.
type rawMessage []byte

// Append appends the bytes of p.
func (p rawMessage) Append(dst []byte) []byte { return append(dst, p...) }

func (s *Server) handleAudience(req *transport.Request) {
	if s.Hub == nil {
		req.Refuse("this node has no clients that listen")
		return
	}
	s.runOnWorker(req, func() { s.replyBytes(req, s.Hub.Audience(req.Body), nil) })
}
