package queues

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"strconv"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// streamID identifies a stream entry by a time in Unix milliseconds and a sequence number.
type streamID struct{ time, sequence uint64 }

var maxStreamID = streamID{math.MaxUint64, math.MaxUint64}

const errStreamID = proto.Error("ERR Invalid stream ID specified as stream command argument")

func (id streamID) compare(o streamID) int {
	return cmp.Or(cmp.Compare(id.time, o.time), cmp.Compare(id.sequence, o.sequence))
}

// next returns the smallest ID greater than id, or false if there is none.
func (id streamID) next() (streamID, bool) {
	switch {
	case id == maxStreamID:
		return streamID{}, false
	case id.sequence == math.MaxUint64:
		return streamID{id.time + 1, 0}, true
	}
	return streamID{id.time, id.sequence + 1}, true
}

// prev returns the greatest ID less than id, or false if there is none.
func (id streamID) prev() (streamID, bool) {
	switch {
	case id == streamID{}:
		return maxStreamID, false
	case id.sequence == 0:
		return streamID{id.time - 1, math.MaxUint64}, true
	}
	return streamID{id.time, id.sequence - 1}, true
}

func (id streamID) String() string {
	return strconv.FormatUint(id.time, 10) + "-" + strconv.FormatUint(id.sequence, 10)
}

func (id streamID) appendTo(dst []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(dst, id.time), id.sequence)
}

func readStreamID(rd *wire.Reader) streamID { return streamID{rd.Uvarint(), rd.Uvarint()} }

// parseStreamID parses a stream ID of the form "time-sequence" or "time". If the sequence is missing, it uses
// its second argument.
func parseStreamID(arg []byte, number uint64) (id streamID, err error) {
	first, second, both := bytes.Cut(arg, []byte("-"))
	if id.time, err = parseIDPart(first); err == nil && both {
		number, err = parseIDPart(second)
	}
	id.sequence = number
	return id, err
}

// parseStreamIDs parses IDs up to the first argument that is not an ID. It returns those IDs even if there is
// an error.
func parseStreamIDs(args [][]byte) (ids []streamID, err error) {
	ids = make([]streamID, 0, len(args))
	for _, arg := range args {
		id, err := parseStreamID(arg, 0)
		if err != nil {
			return ids, err
		}
		ids = append(ids, id)
	}
	return ids, nil
}

// parseIDPart parses the time or the sequence number of an ID.
func parseIDPart(arg []byte) (uint64, error) {
	n, err := strconv.ParseUint(string(arg), 10, 64)
	if err != nil {
		return 0, errStreamID
	}
	return n, nil
}

// parseBound parses one bound of a range of IDs. A bound that begins with "(" is exclusive.
func parseBound(arg []byte, number uint64) (id streamID, exclusive bool, err error) {
	switch {
	case string(arg) == "-":
		return streamID{}, false, nil
	case string(arg) == "+":
		return maxStreamID, false, nil
	case len(arg) > 1 && arg[0] == '(':
		arg, exclusive = arg[1:], true
	}
	id, err = parseStreamID(arg, number)
	return id, exclusive, err
}

// parseStreamRange parses the two bounds of a range of IDs, and returns them as inclusive bounds.
func parseStreamRange(from, to []byte) (first, last streamID, err error) {
	first, exclusive, err := parseBound(from, 0)
	if err == nil && exclusive {
		if first, exclusive = first.next(); !exclusive {
			err = proto.Errorf("invalid start ID for the interval")
		}
	}
	if err != nil {
		return first, last, err
	}
	last, exclusive, err = parseBound(to, math.MaxUint64)
	if err == nil && exclusive {
		if last, exclusive = last.prev(); !exclusive {
			err = proto.Errorf("invalid end ID for the interval")
		}
	}
	return first, last, err
}
