package executor

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
)

// Procedure is a command, or one of the internal Proc requests, that is sent to the home of its key.
type Procedure struct {
	RESP3 bool // the client expects replies in RESP3
	Args  [][]byte

	restored bool // the procedure arrived as a procBySHA, and its script sources were restored
}

// Encode returns the procedure's wire format.
func (p Procedure) Encode() []byte {
	size := 2 + binary.MaxVarintLen32
	for _, a := range p.Args {
		size += len(a) + binary.MaxVarintLen32
	}
	b := binary.AppendUvarint(wire.AppendBool(make([]byte, 0, size), p.RESP3), uint64(len(p.Args)))
	for _, a := range p.Args {
		b = wire.AppendBytes(b, a)
	}
	return b
}

// Names of internal procedures. They are not in the command table, so no client can call them.
const (
	ProcWatch = "\x00watch" // returns digests of the states of the keys that are its arguments
	ProcExec  = "\x00exec"  // runs a transaction; takes the encoded watch set, or nothing, and the encoded commands
	procRead  = "\x00read"  // reads the contents of a key; see runRead
	procWrite = "\x00write" // applies operations to a key; see runWrite
)

// Limits for decoding a procedure.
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
	for range rd.Count(1, maxProcedureArgs) {
		p.Args = append(p.Args, rd.Bytes(MaxProcedureBytes))
	}
	if len(p.Args) == 0 {
		rd.Fail(wire.ErrBadValue)
	}
	return p
}

// result is the outcome of one procedure.
type result struct {
	reply    []byte
	messages [][]byte // channels and payloads that the client's node must publish after the commit
	batchID  uint64   // ID of the [Batch] in which the home tried to send the messages; 0 if it did not
}

// encode returns the reply, followed by the messages and the number of replicas that acknowledged the commit.
func (d result) encode(acked int) []byte {
	reply := slices.Clip(d.reply)
	if len(d.messages) == 0 {
		return append(reply, byte(acked))
	}
	messages := binary.AppendUvarint(Procedure{Args: d.messages}.Encode(), d.batchID) // release 0.3 ignores the batch ID
	reply = binary.BigEndian.AppendUint32(append(reply, messages...), uint32(len(messages)))
	return append(reply, byte(acked)|hasMessages)
}

// hasMessages is a flag in the last byte of an encoded result. If it is set, the byte is preceded by the
// messages and their length.
const hasMessages = 0x80

// DecodeResult splits the result of a procedure into the reply, the number of replicas that acknowledged the
// commit, and the messages to publish. The batch has no bucket, and has an ID only if the home tried to send
// it.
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
