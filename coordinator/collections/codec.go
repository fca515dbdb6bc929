package collections

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// The names of the requests. They differ from those of all Redis commands, whose procedures have the same format.
const (
	procItems      = "\x00items"      // reads a page of a collection, or counts it
	procClearKinds = "\x00clearkinds" // removes some of a key's collections
	procRead       = "\x00read"       // reads a part of a key's contents
	procWrite      = "\x00write"      // writes a part of a key's copy
)

// The first byte of a reply to procItems or procClearKinds.
const (
	replyDone    = '+' // the result follows
	replyRefused = '!' // the code and the message of an error follow
)

// maxArgs is the largest number of arguments of a request, including its name.
const maxArgs = 4

// encodeRequest returns the body of a procedure: an unused byte, and the list of the name and the arguments.
func encodeRequest(name string, args ...[]byte) []byte {
	return wire.AppendList([]byte{0}, append([][]byte{[]byte(name)}, args...), wire.AppendBytes)
}

// isRequest reports whether the body of a procedure comes from [encodeRequest].
func isRequest(body []byte) bool {
	rd := wire.NewReader(body)
	_, _ = rd.Byte(), rd.Uvarint()
	switch string(rd.Bytes(len(body))) {
	case procItems, procClearKinds, procRead, procWrite:
		return true
	}
	return false
}

// decodeRequest is the inverse of [encodeRequest], for a body that [isRequest] accepts.
func decodeRequest(body []byte) (name string, args [][]byte, err error) {
	rd := wire.NewReader(body)
	rd.Byte()
	args = wire.ReadList(rd, 1, maxArgs, func() []byte { return rd.Bytes(len(body)) })
	if rd.RejectIf(len(args) < 2); rd.Err() != nil {
		return "", nil, rd.Err()
	}
	return string(args[0]), args[1:], nil
}

// appendAcks completes a reply with its last byte, which is the number of replicas that acknowledged the commit.
func appendAcks(reply []byte, acked int) []byte { return append(slices.Clip(reply), byte(acked)) }

// trimAcks is the inverse of [appendAcks].
func trimAcks(reply []byte) []byte { return reply[:max(len(reply)-1, 0)] }

func appendPages(dst []byte, got *coordinator.QueryResult) []byte {
	dst = binary.AppendUvarint(wire.AppendBool(dst, got.Own.Exists), uint64(got.KeyExpiry))
	return wire.AppendList(dst, got.Pages, func(dst []byte, page coordinator.EntryPage) []byte {
		return wire.AppendList(wire.AppendString(dst, page.Next), page.Items, func(dst []byte, e coordinator.Entry) []byte {
			return wire.AppendBytes(wire.AppendString(wire.AppendString(dst, e.Name), e.NameTail), e.Data)
		})
	})
}

func readPages(rd *wire.Reader) (got coordinator.QueryResult) {
	readEntry := func() coordinator.Entry {
		return coordinator.Entry{Exists: true, Name: rd.String(rd.Len()), NameTail: rd.String(rd.Len()), Data: rd.Bytes(rd.Len())}
	}
	got.Own.Exists, got.KeyExpiry = rd.Bool(), int64(rd.Uvarint())
	got.Pages = wire.ReadList(rd, 1, message.MaxRanges, func() coordinator.EntryPage {
		return coordinator.EntryPage{Next: rd.String(rd.Len()), Items: wire.ReadList(rd, 1, coordinator.MaxRange, readEntry)}
	})
	return got
}

func appendMembers(dst []byte, members []coordinator.ScoredMember) []byte {
	return wire.AppendList(dst, members, func(dst []byte, m coordinator.ScoredMember) []byte {
		return kv.AppendNumber(wire.AppendString(wire.AppendString(dst, m.Name), m.NameTail), m.Score)
	})
}

func readMembers(rd *wire.Reader) []coordinator.ScoredMember {
	return wire.ReadList(rd, 1, coordinator.MaxRange, func() coordinator.ScoredMember {
		return coordinator.ScoredMember{Name: rd.String(rd.Len()), NameTail: rd.String(rd.Len()), Score: kv.ReadNumber(rd)}
	})
}
