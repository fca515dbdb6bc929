package executor

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
)

// Procedure is a command that is sent to an owner of its key.
type Procedure struct {
	RESP3 bool // the client takes answers of RESP3
	Args  [][]byte

	restored bool // it arrived as a procBySHA
}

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

// The names of programs that are no commands: no client can send them.
const (
	ProcWatch = "\x00watch" // with the names of keys
	ProcExec  = "\x00exec"  // with what was watched as a program, or nothing, and each command as a program
	procRead  = "\x00read"  // with the name of a key: see [execution.runRead]
	procWrite = "\x00write" // with the name of a key: see [execution.runWrite]
)

const (
	maxProcedureArgs  = 1 << 20
	MaxProcedureBytes = 1 << 28
)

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

// result is what a program has come to.
type result struct {
	reply    []byte
	messages [][]byte // channels and messages: the client's node sends them once all is stored
	batchID  uint64   // the [Batch.ID] under which the home has tried to send them; 0 if it has not
}

// encode returns the answer with what the client's node is told besides.
func (d result) encode(acked int) []byte {
	answer := slices.Clip(d.reply)
	if len(d.messages) == 0 {
		return append(answer, byte(acked))
	}
	messages := binary.AppendUvarint(Procedure{Args: d.messages}.Encode(), d.batchID) // release 0.3 ignores the id
	answer = binary.BigEndian.AppendUint32(append(answer, messages...), uint32(len(messages)))
	return append(answer, byte(acked)|hasMessages)
}

// hasMessages is set in the last byte of an answer if messages stand before that, and their length.
const hasMessages = 0x80

// DecodeResult is the answer that [done.encode] has closed. The batch has no bucket, and no ID unless a home has tried to send it.
func DecodeResult(answer []byte) (text []byte, acked byte, sends Batch, err error) {
	if len(answer) == 0 {
		return nil, 0, sends, nil
	}
	last := len(answer) - 1
	text, acked = answer[:last], answer[last]&^hasMessages
	if answer[last]&hasMessages == 0 {
		return text, acked, sends, nil
	}
	size := len(text) - 4
	if size >= 0 {
		size -= int(binary.BigEndian.Uint32(text[size:]))
	}
	if size < 0 {
		return nil, 0, sends, wire.ErrBadValue
	}
	rd := wire.NewReader(text[size : len(text)-4])
	if sends.Parts = readProcedure(rd).Args; rd.Len() > 0 {
		sends.ID = rd.Uvarint()
	}
	return text[:size], acked, sends, rd.Err()
}
