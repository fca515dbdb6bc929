package resp

import (
	"encoding/binary"
	"math"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

var streamCommands = []command{
	{
		name: "xadd", syntax: "key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value [field value ...]",
		arity: -5, flags: listWrites | fast, keys: oneKey, run: xadd,
		summary: "Adds an entry, and returns its ID.", differs: inChunks,
	},
	{
		name: "xdel", syntax: "key id [id ...]", arity: -3, flags: listWrites | fast, keys: oneKey, run: xdel,
		summary: "Removes entries, and returns how many there were.",
	},
	{
		name: "xinfo", syntax: "subcommand", arity: -2, summary: "Describes a stream.",
		subs: []command{
			{
				name: "consumers", syntax: "key group", arity: 4, flags: listReads, keys: secondKey, run: xinfoConsumers,
				summary: "Lists the consumers of a consumer group.",
			},
			{name: "groups", syntax: "key", arity: 3, flags: listReads, keys: secondKey, run: xinfoGroups, summary: "Lists the consumer groups."},
			helpSub(),
			{
				name: "stream", syntax: "key [FULL [COUNT count]]", arity: -3, flags: listReads, keys: secondKey, run: xinfoStream,
				summary: "Describes a stream.",
			},
		},
	},
	{
		name: "xlen", syntax: "key", arity: 2, flags: listReads | fast, keys: oneKey, run: xlen,
		summary: "Returns how many entries there are.",
	},
	{
		name: "xrange", syntax: "key start end [COUNT count]", arity: -4, flags: listReads, keys: oneKey, run: xrange(chunklist.Back),
		summary: "Returns the entries between two IDs.",
	},
	{
		name: "xread", syntax: "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]", arity: -4, flags: listReads,
		keys: streamKeys, run: xread, wait: &waits{kind: kv.ItemStream},
		summary: "Returns the entries behind an ID. With BLOCK it waits if there are none.", differs: waitsInLine,
	},
	{
		name: "xrevrange", syntax: "key end start [COUNT count]", arity: -4, flags: listReads, keys: oneKey, run: xrange(chunklist.Front),
		summary: "Returns the entries between two IDs, the last ones first.",
	},
	{
		name: "xsetid", syntax: "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]", arity: -3, flags: listWrites | fast,
		keys: oneKey, run: xsetid, summary: "Sets the ID behind which entries are added.",
	},
	{
		name: "xtrim", syntax: "key MAXLEN | MINID [= | ~] threshold [LIMIT count]", arity: -4, flags: listWrites, keys: oneKey, run: xtrim,
		summary: "Removes the oldest entries, and returns how many.", differs: inChunks,
	},
}

const inChunks = "With ~, up to 64 extra entries stay."

// stream is the chain of a stream. Its elements are entries: an ID, fields and values.
type stream struct {
	*row

	last    streamID // that was ever given
	added   uint64   // entries, so far
	deleted streamID // the highest that XDEL has removed
	groups  []string // the names of its consumer groups, sorted
}

// stream opens the stream under a key. One without entries may be there, or not: see there.
func (c *Call) stream(key kv.Key) (*stream, error) {
	r, err := c.row(key, kv.ItemStream)
	if err != nil {
		return nil, err
	}
	s := &stream{row: r}
	if s.there() {
		rd := wire.NewReader(r.Note)
		s.last, s.added, s.deleted = readStreamID(rd), rd.Uvarint(), readStreamID(rd)
		for rd.Len() > 0 && rd.Err() == nil {
			s.groups = append(s.groups, rd.String(longestGroupName))
		}
		err = rd.Close()
	}
	return s, err
}

func (s *stream) there() bool { return len(s.Note) > 0 }

func (s *stream) store() error {
	s.Note = s.deleted.append(binary.AppendUvarint(s.last.append(nil), s.added))
	for _, name := range s.groups {
		s.Note = wire.AppendString(s.Note, name)
	}
	return s.row.store()
}

func idOf(entry []byte) streamID { return readStreamID(wire.NewReader(entry)) }

// seek returns the place of an ID in a chain whose elements begin with IDs, and the element if the chain has it.
func (r *row) seek(id streamID) (at chunklist.Place, element []byte, err error) {
	if id == (streamID{}) {
		return chunklist.Begin(), nil, nil
	}
	at, element, err = r.Search(func(e []byte) bool { return idOf(e).compare(id) < 0 })
	if element != nil && idOf(element) != id {
		element = nil
	}
	return at, element, err
}

// outermost returns the first or last element of a chain, nil if the chain is empty.
func (r *row) outermost(end chunklist.End) (element []byte, err error) {
	from := chunklist.Begin()
	if end == chunklist.Back {
		from = r.Finish()
	}
	err = r.EachFrom(from, !end, func(_ chunklist.Place, e []byte) bool {
		element = e
		return false
	})
	return element, err
}

// between returns entries of a range, both of whose ends belong to it: those next to the end from which
// it is read, at most so many.
func (s *stream) between(first, last streamID, to chunklist.End, most int64) (entries [][]byte, err error) {
	if first.compare(last) > 0 {
		return nil, nil
	}
	begin := first
	if to == chunklist.Front {
		begin, _ = last.next() // behind the last one there is nothing
	}
	at := s.Finish()
	if to == chunklist.Back || last != lastID {
		if at, _, err = s.seek(begin); err != nil {
			return nil, err
		}
	}
	err = s.EachFrom(at, to, func(_ chunklist.Place, entry []byte) bool {
		if id := idOf(entry); id.compare(first) < 0 || id.compare(last) > 0 {
			return false
		}
		entries = append(entries, entry)
		return int64(len(entries)) < most
	})
	return entries, err
}

// entries answers entries.
func (c *Call) entries(entries [][]byte) error {
	c.array(len(entries))
	for _, e := range entries {
		if err := c.entry(e); err != nil {
			return err
		}
	}
	return nil
}

func (c *Call) entry(entry []byte) error {
	rd := wire.NewReader(entry)
	c.array(2)
	c.text(readStreamID(rd).String())
	if rd.Len() == 0 { // a pending entry that was deleted from the stream
		c.nullArray()
		return rd.Close()
	}
	n := rd.Count(1, math.MaxInt32)
	c.array(n)
	for range n {
		c.bulk(rd.Bytes(math.MaxInt32))
	}
	return rd.Close()
}

func xlen(c *Call) error {
	s, err := c.stream(c.key(1))
	if err == nil {
		c.int(int64(s.Len()))
	}
	return err
}

func xdel(c *Call) error {
	s, err := c.stream(c.key(1))
	if err != nil || !s.there() {
		c.int(0)
		return err
	}
	ids, err := parseStreamIDs(c.args[2:])
	if err != nil {
		return err
	}
	deleted := int64(0)
	for _, id := range ids {
		there, err := s.delete(id)
		if err != nil {
			return err
		}
		if there {
			deleted++
		}
	}
	if deleted > 0 {
		err = s.store()
	}
	c.int(deleted)
	return err
}

// delete removes an entry, and reports whether there was one.
func (s *stream) delete(id streamID) (there bool, err error) {
	at, entry, err := s.seek(id)
	if err != nil || entry == nil {
		return false, err
	}
	if id.compare(s.deleted) > 0 {
		s.deleted = id
	}
	return true, s.Splice(at, 1)
}

func xsetid(c *Call) error {
	id, err := parseStreamID(c.args[2], 0)
	if err != nil {
		return err
	}
	added, deleted := int64(-1), streamID{}
	for i := 3; i < len(c.args); i += 2 {
		switch {
		case i+1 < len(c.args) && c.is(i, "ENTRIESADDED"):
			if added, err = c.integer(i + 1); err == nil && added < 0 {
				err = failf("entries_added must be positive")
			}
		case i+1 < len(c.args) && c.is(i, "MAXDELETEDID"):
			if deleted, err = parseStreamID(c.args[i+1], 0); err == nil && id.compare(deleted) < 0 {
				err = failf("The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
			}
		default:
			err = errSyntax
		}
		if err != nil {
			return err
		}
	}
	return c.setID(id, added, deleted)
}

func (c *Call) setID(id streamID, added int64, deleted streamID) error {
	s, err := c.stream(c.key(1))
	if err != nil {
		return err
	}
	if !s.there() {
		return errNoKey
	}
	top, err := s.outermost(chunklist.Back)
	switch {
	case err != nil:
		return err
	case top != nil && id.compare(idOf(top)) < 0:
		return failf("The ID specified in XSETID is smaller than the target stream top item")
	case top != nil && added >= 0 && int64(s.Len()) > added:
		return failf("The entries_added specified in XSETID is smaller than the target stream length")
	}
	s.last = id
	if added >= 0 {
		s.added = uint64(added)
	}
	if deleted != (streamID{}) {
		s.deleted = deleted
	}
	c.ok()
	return s.store()
}
