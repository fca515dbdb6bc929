package kv

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
)

// A record in a linearizable bucket keeps only its newest [MaxAnswers] replies, which is not enough for a failover:
//
//  1. A node sends 200 requests for one key to a home that is paused.
//  2. It sends them again to the next home, which executes 128 of them.
//  3. The record forgets replies. For the remaining requests, it can no longer tell whether the first home has executed them.
//
// So a record also has a ledger for each process that sends it requests. A ledger keeps a reply until its sender has ended the
// request, however many others follow. It is stored as one [Answer], under an id that no request has, so release 0.8 ignores it.

// Ticket identifies a request among those that one process sends for a key, and says which of the earlier ones have ended. All
// attempts of that process at the request carry the same ticket.
type Ticket struct {
	ID WriteID // issued by the sender, even if the request has a client's id; zero if the request has no ticket
	// The sender has ended all its requests for the key whose [WriteID.Sequence] is below EndedBefore, except for those in Open.
	EndedBefore uint64
	Open        []uint64 // sorted
}

// MaxTickets is how many requests with a ticket a process may have open for one key. It bounds the size of a ledger.
const MaxTickets = 2048

// Sequence returns a number that orders the ids of one [WriteID.Maker].
func (id WriteID) Sequence() uint64 { return binary.BigEndian.Uint64(id[:8]) }

func (t *Ticket) hasEnded(sequence uint64) bool {
	if sequence >= t.EndedBefore {
		return false
	}
	_, isOpen := slices.BinarySearch(t.Open, sequence)
	return !isOpen
}

const (
	// ledgerPrefix begins the data of a ledger. No reply begins with these bytes.
	ledgerPrefix = "\xff\x00"
	// ledgerMaker turns the [WriteID.Maker] of a process into that of its ledgers.
	ledgerMaker = 0x6c65_6467_6572
	// maxLedgers is how many of a record's answers may be ledgers, if it has no room for all answers.
	maxLedgers = 48
	// maxLedgerBytes limits the total size of a ledger's replies. The rest of [MaxAnswerBytes] is for the headers of its entries.
	maxLedgerBytes = MaxAnswerBytes - 12*MaxTickets
)

// IsLedger reports whether a is the ledger of a process, and not a reply. Its id then has the time of the latest request in it.
func (a *Answer) IsLedger() bool { return bytes.HasPrefix(a.Data, []byte(ledgerPrefix)) }

// SenderID returns an id from the process that has issued the request of a, or the requests in the ledger a.
func (a *Answer) SenderID() WriteID {
	if a.IsLedger() {
		return nameLedger(a.ID)
	}
	return a.ID
}

// nameLedger returns the id of a ledger whose latest request has the given id. It is its own inverse.
func nameLedger(id WriteID) WriteID {
	binary.BigEndian.PutUint64(id[8:], id.Maker()^ledgerMaker)
	return id
}

// markLedger returns the entry of Home.Dropped that stands for all discarded ledgers up to the time of id: see markRetry.
func markLedger(id WriteID) WriteID {
	return NewWriteID(id.Issued(), func() uint64 { return ledgerMaker })
}

func findLedger(answers []Answer, ticket WriteID) int {
	maker := nameLedger(ticket).Maker()
	for i := len(answers) - 1; i >= 0; i-- {
		if answers[i].ID.Maker() == maker && answers[i].IsLedger() {
			return i
		}
	}
	return -1
}

// ledgerReader iterates over the entries of a ledger. The encoding has ledgerPrefix, the highest sequence number whose entry was
// removed, and the entries in ascending order. An entry has its distance from the previous number, and then 0 if the request has
// not run, or else the length of its reply plus 1, and the reply.
//
// A request without an entry has not run if its number is above the removed one. Otherwise it has ended.
type ledgerReader struct {
	ledgerEntry
	rest    []byte
	removed uint64
}

type ledgerEntry struct {
	sequence uint64
	hasRun   bool
	reply    []byte // empty if it has not fit
}

func readLedger(data []byte) ledgerReader {
	data = bytes.TrimPrefix(data, []byte(ledgerPrefix))
	removed, n := binary.Uvarint(data)
	return ledgerReader{rest: data[max(n, 0):], removed: removed, ledgerEntry: ledgerEntry{sequence: removed}}
}

func (l *ledgerReader) next() bool {
	distance, n := binary.Varint(l.rest)
	if n <= 0 {
		return false
	}
	size, m := binary.Uvarint(l.rest[n:])
	if m <= 0 || size > uint64(len(l.rest)-n-m)+1 {
		return false
	}
	end := n + m + max(int(size)-1, 0)
	l.ledgerEntry = ledgerEntry{sequence: l.sequence + uint64(distance), hasRun: size > 0, reply: l.rest[n+m : end : end]}
	l.rest = l.rest[end:]
	return true
}

// TicketState says what a record knows about the request with a ticket.
type TicketState uint8

// The values of [TicketState].
const (
	TicketNew       TicketState = iota // no attempt with this ticket has written the record
	TicketAnswered                     // one has, and the record has its reply
	TicketForgotten                    // one may have, but the ledger has no reply: the request must not run
)

// FindTicket looks up the request with the given [Ticket.ID] in its sender's ledger.
func (r Record) FindTicket(id WriteID) (reply []byte, state TicketState) {
	if r.Home == nil {
		return nil, TicketNew
	}
	if at := findLedger(r.Home.Answers, id); at >= 0 {
		l, sequence, found := readLedger(r.Home.Answers[at].Data), id.Sequence(), false
		for !found && l.next() {
			found = l.sequence == sequence
		}
		switch {
		case found && len(l.reply) > 0:
			return l.reply, TicketAnswered
		case found && l.hasRun, !found && sequence <= l.removed:
			return nil, TicketForgotten
		}
	}
	if r.DroppedAnswer(markLedger(id)) || r.DroppedAnswer(nameLedger(id)) { // release 0.8 discards a ledger like a reply
		return nil, TicketForgotten
	}
	return nil, TicketNew
}

// Reply is the reply to a request that has just run.
type Reply struct {
	ID     WriteID // the id under which any attempt finds the reply; zero if it needs none
	Ticket *Ticket // nil if the request has none
	Data   []byte
}

// BuildAnswers returns the answers with which [Record.By] adds replies to r. A reply goes into the ledger of its ticket. It is also
// stored under its id if that is not the ticket's, or if the ledger is full.
func (r Record) BuildAnswers(replies []Reply) (answers []Answer) {
	isSameSender := func(a, b *Ticket) bool { return a != nil && b != nil && a.ID.SameMaker(b.ID) }
	for i, first := range replies {
		if first.Ticket == nil && !first.ID.IsZero() {
			answers = append(answers, Answer{ID: first.ID, Data: first.Data})
		}
		if first.Ticket == nil || findLedger(answers, first.Ticket.ID) >= 0 {
			continue
		}
		var room [8]ledgerEntry
		l := r.decodeLedger(first.Ticket.ID, room[:0])
		for _, reply := range replies[i:] {
			if !isSameSender(reply.Ticket, first.Ticket) {
				continue
			}
			var fits bool
			if l, fits = l.withReply(reply.Ticket, reply.Data); !reply.ID.IsZero() && (!fits || reply.ID != reply.Ticket.ID) {
				answers = append(answers, Answer{ID: reply.ID, Data: reply.Data})
			}
		}
		answers = append(answers, l.encode())
	}
	return answers
}

// ledger is the decoded form of a ledger: see [ledgerReader].
type ledger struct {
	id      WriteID
	removed uint64
	entries []ledgerEntry // sorted
}

// decodeLedger returns r's ledger for the process that has issued the ticket. It appends the entries to room.
func (r Record) decodeLedger(ticket WriteID, room []ledgerEntry) ledger {
	if r.Home == nil {
		return ledger{entries: room}
	}
	at := findLedger(r.Home.Answers, ticket)
	if at < 0 {
		return ledger{entries: room}
	}
	rd := readLedger(r.Home.Answers[at].Data)
	for rd.next() {
		room = append(room, rd.ledgerEntry)
	}
	return ledger{id: r.Home.Answers[at].ID, removed: rd.removed, entries: room}
}

// withReply adds an entry for the request t, and removes those of the requests that t reports as ended. It reuses l's entries.
// If the reply does not fit, the entry says only that the request has run.
//
// An open request that the removed ones have overtaken gets an entry too. Otherwise it would count as ended.
func (l ledger) withReply(t *Ticket, reply []byte) (_ ledger, fits bool) {
	added, before, size := ledgerEntry{sequence: t.ID.Sequence(), hasRun: true}, l.removed, len(reply)
	kept := l.entries[:0]
	for _, e := range l.entries {
		if t.hasEnded(e.sequence) {
			l.removed = max(l.removed, e.sequence)
		} else if e.sequence != added.sequence {
			kept, size = append(kept, e), size+len(e.reply)
		}
	}
	if fits = size <= maxLedgerBytes && len(reply) > 0; fits {
		added.reply = reply
	}
	l.entries = insertEntry(kept, added)
	for _, sequence := range t.Open {
		if before < sequence && sequence < l.removed {
			l.entries = insertEntry(l.entries, ledgerEntry{sequence: sequence})
		}
	}
	if id := nameLedger(t.ID); id.Compare(l.id) > 0 {
		l.id = id
	}
	return l, fits
}

func (l ledger) encode() Answer {
	size := len(ledgerPrefix) + 2*binary.MaxVarintLen64
	for _, e := range l.entries {
		size += 5 + len(e.reply)
	}
	data, last := binary.AppendUvarint(append(make([]byte, 0, size), ledgerPrefix...), l.removed), l.removed
	for _, e := range l.entries {
		length := 0
		if e.hasRun {
			length = 1 + len(e.reply)
		}
		data = binary.AppendUvarint(binary.AppendVarint(data, int64(e.sequence-last)), uint64(length))
		data, last = append(data, e.reply...), e.sequence
	}
	return Answer{ID: l.id, Data: data}
}

// insertEntry adds e to sorted entries, unless they have one for its request.
func insertEntry(entries []ledgerEntry, e ledgerEntry) []ledgerEntry {
	at, found := slices.BinarySearchFunc(entries, e.sequence, func(o ledgerEntry, s uint64) int { return cmp.Compare(o.sequence, s) })
	if found {
		return entries
	}
	return slices.Insert(entries, at, e)
}
