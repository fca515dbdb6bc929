package executor

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/wire"
)

// Procedures runs commands, scripts and transactions atomically at their key's home, the replica that orders
// its writes. The coordinator implements it.
type Procedures interface {
	Run(ctx context.Context, p coordinator.Procedure) (reply []byte, err error)
	// ProceduresPerKey returns how many forwarded commands (procedures) a node should have in flight for one
	// key.
	ProceduresPerKey() int
}

// Procedure is a Redis command or internal request (such as [ProcExec]) that is sent to run atomically at its
// key's home, the replica that orders the key's writes.
type Procedure struct {
	RESP3 bool // the client expects replies in RESP3
	Args  [][]byte

	// restored is true if the request named its scripts by SHA, and this node found them in its cache. The
	// reply must then begin with scriptsFound.
	restored bool
}

// Encode returns the procedure's wire format.
func (p Procedure) Encode() []byte {
	size := 2 + binary.MaxVarintLen32
	for _, a := range p.Args {
		size += len(a) + binary.MaxVarintLen32
	}
	return wire.AppendList(wire.AppendBool(make([]byte, 0, size), p.RESP3), p.Args, wire.AppendBytes)
}

// These are the names of internal commands that nodes send to each other. They are not in the command table,
// so no client can call them. Package collections uses further names of this form.
const (
	ProcWatch = "\x00watch" // for WATCH: returns a digest of the state of each key in its arguments
	ProcExec  = "\x00exec"  // runs a transaction; its arguments are the encoded watched keys (may be empty) and the commands

	procSnapshot  = "\x00snapshot" // runs a command that reads any amount of data; see [ReadAtHome]
	procReplyPart = "\x00part"     // returns the next part of a reply to procSnapshot
)

// These limits apply when a [Procedure] is decoded.
const (
	maxProcedureArgs  = 1 << 20
	MaxProcedureBytes = 1 << 28
)

// DecodeProcedure is the inverse of [Procedure.Encode]. The result has at least one argument.
func DecodeProcedure(b []byte) (Procedure, error) {
	rd := wire.NewReader(b)
	p := readProcedure(rd)
	return p, rd.Err()
}

func readProcedure(rd *wire.Reader) (p Procedure) {
	p.RESP3 = rd.Bool()
	p.Args = wire.ReadList(rd, 1, maxProcedureArgs, func() []byte { return rd.Bytes(MaxProcedureBytes) })
	rd.RejectIf(len(p.Args) == 0)
	return p
}

// result holds the reply and the pub/sub messages of one command, script or transaction.
type result struct {
	reply    []byte
	messages [][]byte // channels and payloads that the client's node must publish after the commit
	batchID  uint64   // ID of the [Batch] if this node has tried to publish the messages itself, and otherwise 0
}

// encode returns the reply, then any pub/sub messages, then the number of replicas that acknowledged the
// commit.
func (d result) encode(acked int) []byte {
	reply := slices.Clip(d.reply)
	if len(d.messages) == 0 {
		return append(reply, byte(acked))
	}
	messages := binary.AppendUvarint(Procedure{Args: d.messages}.Encode(), d.batchID)
	reply = binary.BigEndian.AppendUint32(append(reply, messages...), uint32(len(messages)))
	return append(reply, byte(acked)|hasMessages)
}

// hasMessages is a flag in the last byte of an encoded result. If it is set, that byte is preceded by pub/sub
// messages and their length.
const hasMessages = 0x80

// DecodeResult splits the result of a forwarded command into the reply, the number of replicas that
// acknowledged the commit, and the pub/sub messages to publish. The caller must fill in published.Bucket. A
// nonzero published.ID means that the node that ran the command has already tried to publish the messages.
func DecodeResult(reply []byte) (text []byte, acked byte, published Batch, err error) {
	if len(reply) == 0 {
		return nil, 0, published, nil
	}
	last := len(reply) - 1
	text, acked = reply[:last], reply[last]&^hasMessages
	if reply[last]&hasMessages == 0 {
		return text, acked, published, nil
	}
	size := len(text) - 4
	if size >= 0 {
		size -= int(binary.BigEndian.Uint32(text[size:]))
	}
	if size < 0 {
		return nil, 0, published, wire.ErrBadValue
	}
	rd := wire.NewReader(text[size : len(text)-4])
	if published.Parts = readProcedure(rd).Args; rd.Len() > 0 {
		published.ID = rd.Uvarint()
	}
	return text[:size], acked, published, rd.Err()
}
