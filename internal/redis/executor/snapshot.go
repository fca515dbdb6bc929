package executor

import (
	"bytes"
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// A read of a key that keeps changing runs at the key's home, under its lock. This file lets such a read be as large
// as one on the client's node, and keeps a client that repeats it from starving the key's writers.

const (
	// replyPartBytes is how much of a reply one message between nodes carries.
	replyPartBytes = 8 << 20
	// maxParkedBytes limits the replies that wait for their remaining parts to be fetched. A single reply may exceed it.
	maxParkedBytes = 256 << 20
	// minPacedRead is how long a read must block writers before its client has to pause.
	minPacedRead = 10 * time.Millisecond
	// maxPause limits that pause, so that it stays well below the timeouts of clients.
	maxPause = 5 * time.Second
)

const (
	errLargeReads = proto.Error("TRYAGAIN the key's home is busy with other large reads: try again, or read the data in parts")
	errPartLost   = proto.Error("TRYAGAIN the key's home changed while it sent a large reply: try again")
)

// ReadAtHome runs a command that only reads at the home of its keys, where it may use memoryLimit bytes. send must run
// an internal command there. The client should wait for the returned pause before its next such read.
func ReadAtHome(args [][]byte, memoryLimit int, send func(args ...[]byte) ([]byte, error)) (reply []byte, pause time.Duration, err error) {
	head := [][]byte{[]byte(procSnapshot), binary.AppendUvarint(nil, uint64(memoryLimit))}
	first, err := send(slices.Concat(head, args)...)
	if err != nil {
		return nil, 0, err
	}
	rd := wire.NewReader(first)
	pause, id, size := time.Duration(rd.Uint64()), rd.Uint64(), rd.Uint64()
	for reply = slices.Clip(rd.Rest()); uint64(len(reply)) < size; {
		part, err := send([]byte(procReplyPart), binary.AppendUvarint(binary.AppendUvarint(nil, id), uint64(len(reply))))
		if err != nil {
			return nil, pause, err
		}
		data, found := bytes.CutPrefix(part, []byte{partFound})
		if !found {
			return nil, pause, errPartLost
		}
		reply = append(reply, data...)
	}
	return reply, pause, rd.Err()
}

// runSnapshotRead serves the first request of [ReadAtHome].
func (e *execution) runSnapshotRead(ctx context.Context, p Procedure) ([]byte, error) {
	e.memoryLimit = int(wire.NewReader(p.Args[1]).Uvarint())
	begun := time.Now()
	reply, _, err := e.runCommand(ctx, Procedure{RESP3: p.RESP3, Args: p.Args[2:]})
	if e.memoryLimit = 0; err != nil {
		return nil, err
	}
	var id uint64
	if len(reply) > replyPartBytes {
		if id = e.txn.Random(); !e.parked.parkReply(id, reply) {
			reply = []byte("-" + errLargeReads + "\r\n")
		}
	}
	head := binary.BigEndian.AppendUint64(nil, uint64(e.pacer.bookPause(e.txn.Key.Log(), begun, time.Now())))
	head = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(head, id), uint64(len(reply)))
	return append(head, reply[:min(len(reply), replyPartBytes)]...), nil
}

// readPacer leaves a key group to its writers for at least half of the time. The group's lock is fair, but a writer
// that takes turns with long reads would complete only one write during each. The zero value is ready, and safe for
// concurrent use.
type readPacer struct {
	mu sync.Mutex
	// next holds the time from which another long read is welcome, by the hash of the group. A collision only
	// lengthens some pauses.
	next [256]time.Time
}

// bookPause notes that a read has held a group's lock, and returns how long its client should pause.
func (p *readPacer) bookPause(group kv.Key, begun, ended time.Time) time.Duration {
	took := ended.Sub(begun)
	if took < minPacedRead {
		return 0
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	next := &p.next[xxhash.Sum64String(group.Bucket+group.Name)%uint64(len(p.next))]
	pause := min(max(next.Sub(begun), 0)+took, maxPause)
	*next = ended.Add(pause)
	return pause
}

// parkedReplies holds replies that are too large for one message, until their last part is fetched or their request
// must have ended. The zero value is ready, and safe for concurrent use.
type parkedReplies struct {
	mu    sync.Mutex
	byID  map[uint64][]byte
	bytes int
}

// partFound is the first byte of the reply to procReplyPart, if the home has the reply.
const partFound = 1

// parkReply keeps a reply, and reports whether there was room for it.
func (p *parkedReplies) parkReply(id uint64, reply []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.bytes > 0 && p.bytes+len(reply) > maxParkedBytes {
		return false
	}
	if p.byID == nil {
		p.byID = make(map[uint64][]byte)
	}
	p.byID[id], p.bytes = reply, p.bytes+len(reply)
	time.AfterFunc(coordinator.MaxTimeout, func() { p.dropReply(id) })
	return true
}

func (p *parkedReplies) dropReply(id uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.bytes -= len(p.byID[id])
	delete(p.byID, id)
}

// takePart serves procReplyPart, whose argument holds a reply's ID and an offset.
func (p *parkedReplies) takePart(request []byte) []byte {
	rd := wire.NewReader(request)
	id, offset := rd.Uvarint(), rd.Uvarint()
	p.mu.Lock()
	reply := p.byID[id]
	p.mu.Unlock()
	if offset >= uint64(len(reply)) {
		return []byte{0}
	}
	if reply = reply[offset:]; len(reply) <= replyPartBytes {
		p.dropReply(id)
	}
	return append([]byte{partFound}, reply[:min(len(reply), replyPartBytes)]...)
}
