package kv

import (
	"bytes"
	"math"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
)

// A stored reply can hold a copy of data that has been deleted since, such as a popped job. A write discards the replies that have
// expired, and garbage collection does so if no write follows. That costs a write on each replica, so it is done only for replies
// that may hold a client's bytes.

// HasDataInReplies reports whether r stores a reply that may be more than a status and numbers.
func (r Record) HasDataInReplies() bool { return r.Home.searchReplies(math.MaxInt) }

// MayHaveDataInReplies is a quick [Record.HasDataInReplies], which is true for any record with many replies.
func (r Record) MayHaveDataInReplies() bool { return r.Home.searchReplies(8) }

// searchReplies reports whether h has a reply that may hold data, or more replies than limit. h may be nil.
func (h *Home) searchReplies(limit int) bool {
	if h == nil {
		return false
	}
	for i := range h.Answers {
		a := &h.Answers[i]
		if !a.IsLedger() {
			if limit--; limit < 0 || mayHoldData(a.Data) {
				return true
			}
			continue
		}
		for l := readLedger(a.Data); l.next(); {
			if limit--; limit < 0 || mayHoldData(l.reply) {
				return true
			}
		}
	}
	return false
}

// mayHoldData is false only for the most common replies. If their formats change, garbage collection has more work, but misses nothing.
func mayHoldData(reply []byte) bool {
	return len(reply) > 0 && !isRedisStatus(reply) && !isMutationResult(reply)
}

// isRedisStatus reports whether a Redis command has replied OK or an integer, and has published no message.
func isRedisStatus(reply []byte) bool {
	text, isOneLine := bytes.CutSuffix(reply, []byte("\r\n\x00"))
	digits, isInteger := bytes.CutPrefix(text, []byte(":"))
	return isOneLine && (string(text) == "+OK" || isInteger && len(bytes.TrimLeft(digits, "-0123456789")) == 0)
}

// isMutationResult reports whether reply is a list of [OpDone], an expiry, and an empty list.
func isMutationResult(reply []byte) bool {
	rd := wire.NewReader(reply)
	for range rd.Count(3, len(reply)) {
		rd.Bool()
		ReadNumber(rd)
	}
	rd.Varint()
	return rd.Byte() == 0 && rd.Err() == nil && rd.Len() == 0
}

// withoutRepliesBefore returns r without the write ids and replies from before t.
//
// The record stays even if nothing is left in it, because its items may depend on it. Its version stays too, so it is the higher
// floor that makes the result win a merge with a copy that has missed the round.
func (r Record) withoutRepliesBefore(t time.Time) Record {
	r = r.forgetIDsBefore(t)
	r.IDs, r.IDFloor = mergeIDs(r, Record{IDFloor: NewWriteID(t, func() uint64 { return 0 })})
	return r
}
