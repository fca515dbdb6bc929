// Package pubsub decides which nodes a pub/sub message must be sent to.
//
// A publishing node sends to every other node, unless it holds that node's promise that the channel has no
// subscriber there. A promise arrives with the reply to a message, and lasts for [PromiseLifetime]. Before a node
// acknowledges a subscription, it revokes the promises that the subscription would break, or waits until they have
// expired. So a message that is published after the acknowledgment is always sent to that node.
//
// [Subscriptions] makes the promises, and [Routes] holds them. Neither is stored on disk: a promise is valid only
// on the connection on which it was made, and therefore ends with either process.
package pubsub

import (
	"encoding/binary"
	"math"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
)

// slots is the number of groups into which channels are hashed. It is part of the protocol between nodes.
const slots = 4096

// Filter is a set of channels that may also contain channels that were never added. The zero value is empty.
type Filter [slots / 64]uint64

func slotOf(channel []byte) uint64 { return xxhash.Sum64(channel) % slots }

// Add adds a channel to the filter.
func (f *Filter) Add(channel []byte) {
	slot := slotOf(channel)
	f[slot/64] |= 1 << (slot % 64)
}

func (f *Filter) addEveryChannel() {
	for i := range f {
		f[i] = math.MaxUint64
	}
}

func (f *Filter) overlaps(other *Filter) bool {
	for i := range f {
		if f[i]&other[i] != 0 {
			return true
		}
	}
	return false
}

func (f *Filter) contains(other *Filter) bool {
	for i := range f {
		if other[i]&^f[i] != 0 {
			return false
		}
	}
	return true
}

// Append appends the encoding of f. Most of its words are zero, so they are varints.
func (f *Filter) Append(dst []byte) []byte {
	for _, word := range f {
		dst = binary.AppendUvarint(dst, word)
	}
	return dst
}

// ReadFilter decodes the output of [Filter.Append].
func ReadFilter(rd *wire.Reader) (f Filter) {
	for i := range f {
		f[i] = rd.Uvarint()
	}
	return f
}
