package resp

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// xrange answers a range of a stream, from one end or from the other.
func xrange(to chunklist.End) func(*Call) error {
	return func(c *Call) error {
		low, high := 2, 3
		if to == chunklist.Front {
			low, high = 3, 2
		}
		first, last, err := streamRange(c.args[low], c.args[high])
		if err != nil {
			return err
		}
		most := int64(math.MaxInt64)
		for i := 4; i < len(c.args); i += 2 {
			if i+1 == len(c.args) || !c.is(i, "COUNT") {
				return errSyntax
			}
			if most, err = c.integer(i + 1); err != nil {
				return err
			}
		}
		s, err := c.stream(c.key(1))
		if err != nil {
			return err
		}
		if most <= 0 && s.there() {
			c.nullArray()
			return nil
		}
		entries, err := s.between(first, last, to, most)
		if err != nil {
			return err
		}
		return c.entries(entries)
	}
}

// streamRange reads the two ends of a range, and returns the first and the last ID in it.
func streamRange(from, to []byte) (first, last streamID, err error) {
	first, out, err := parseBound(from, 0)
	if err == nil && out {
		if first, out = first.next(); !out {
			err = failf("invalid start ID for the interval")
		}
	}
	if err != nil {
		return first, last, err
	}
	last, out, err = parseBound(to, math.MaxUint64)
	if err == nil && out {
		if last, out = last.before(); !out {
			err = failf("invalid end ID for the interval")
		}
	}
	return first, last, err
}

// readOption returns the position of an option of XREAD or XREADGROUP, 0 if the command lacks it. It skips the values
// of other options: a consumer may be named "streams".
func readOption(args [][]byte, name string) int {
	for i := 1; i+1 < len(args); i++ {
		switch lower(args[i]) {
		case name:
			return i
		case "streams":
			return 0
		case "group":
			i += 2
		case "block", "count":
			i++
		}
	}
	return 0
}

// reading holds the options of XREAD or XREADGROUP.
type reading struct {
	most  int64
	keys  int // the position of the first key
	count int // of keys: as many IDs follow them
	group int // the position of the consumer group, which the consumer follows; 0 in XREAD
	noAck bool
}

func (c *Call) reading() (r reading, err error) {
	for i := 1; i < len(c.args) && r.keys == 0 && err == nil; i++ {
		i, err = r.option(c, i)
	}
	if r.most <= 0 {
		r.most = math.MaxInt64
	}
	switch {
	case err != nil:
	case r.keys == 0:
		err = errSyntax
	case (len(c.args)-r.keys)%2 == 1:
		err = failf("Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
	case r.group == 0 && c.is(0, "XREADGROUP"):
		err = failf("Missing GROUP option for XREADGROUP")
	}
	return r, err
}

// option reads the option at position i, and returns the position of its last word.
func (r *reading) option(c *Call, i int) (last int, err error) {
	switch rest := len(c.args) - i - 1; {
	case rest > 0 && c.is(i, "BLOCK"):
		_, err = c.untilMS(i + 1)
		return i + 1, err
	case rest > 0 && c.is(i, "COUNT"):
		r.most, err = c.integer(i + 1)
		return i + 1, err
	case rest > 0 && c.is(i, "STREAMS"):
		r.keys, r.count = i+1, rest/2
		return i, nil
	case rest > 1 && c.is(i, "GROUP"):
		r.group, last = i+1, i+2
	case c.is(i, "NOACK"):
		r.noAck, last = true, i
	default:
		return i, errSyntax
	}
	if c.is(0, "XREAD") {
		err = failf("The %s option is only supported by XREADGROUP. You called XREAD instead.", strings.ToUpper(c.word(i)))
	}
	return last, err
}

// ReadCommandPrefix returns the arguments of XREAD or XREADGROUP that precede the first key, with each option at most
// once, however often the client repeated it. It omits BLOCK, which concerns only the client's node.
func ReadCommandPrefix(c *Call) ([][]byte, error) {
	r, err := c.reading()
	if err != nil {
		return nil, err
	}
	words := [][]byte{c.args[0]}
	if r.group > 0 {
		words = append(words, c.args[r.group-1:r.group+2]...)
	}
	if r.most != math.MaxInt64 {
		words = append(words, []byte("COUNT"), strconv.AppendInt(nil, r.most, 10))
	}
	if r.noAck {
		words = append(words, []byte("NOACK"))
	}
	return append(words, c.args[r.keys-1]), nil
}

// ProbeID returns a replacement for an ID argument of XREADGROUP with which the command performs all of its checks but
// delivers nothing. An invalid ID is returned unchanged, so that the command still fails.
func ProbeID(id []byte) []byte {
	if _, err := parseStreamID(id, 0); err == nil || string(id) == ">" {
		return []byte(lastID.String())
	}
	return id
}

// LastStreamID returns the highest ID that was ever added to a stream.
func LastStreamID(c *Call, key kv.Key) (string, error) {
	s, err := c.stream(key)
	if err != nil {
		return "", err
	}
	return s.last.String(), nil
}

// Errors for a client that is blocked in XREADGROUP.
const (
	ErrStreamGone = failure("UNBLOCKED the stream key no longer exists")
	ErrGroupGone  = failure("NOGROUP the consumer group this client was blocked on no longer exists")
)

// HasUndelivered reports whether a stream has entries after the last one that a consumer group delivered. It returns
// [ErrStreamGone] or [ErrGroupGone] if the stream or the group does not exist.
func HasUndelivered(c *Call, key kv.Key, group string) (bool, error) {
	s, err := c.stream(key)
	if errors.Is(err, errWrongType) || err == nil && !s.there() {
		return false, ErrStreamGone
	}
	if err != nil {
		return false, err
	}
	g, err := s.consumerGroup(group)
	if g == nil {
		return false, cmp.Or[error](err, ErrGroupGone)
	}
	return g.delivered.compare(s.last) < 0, err
}

// news are the entries of a stream behind an ID.
type news struct {
	*stream

	group   *consumerGroup // nil in XREAD
	history bool           // the consumer rereads its pending entries, and is answered even if there are none
	after   streamID
	entries [][]byte
	changed bool // the group has changes that are not stored yet
}

// xread is XREAD and XREADGROUP. It stores the consumer groups last, so that a command that fails changes nothing,
// also in a transaction or a script that goes on after the error.
func xread(c *Call) error {
	asked, err := c.reading()
	if err != nil {
		return err
	}
	all, opened := make([]news, asked.count), map[string]news{}
	for i := range all {
		if all[i], err = c.news(&asked, asked.keys+i, opened); err != nil {
			return err
		}
		if err = all[i].read(&asked); err != nil {
			return err
		}
	}
	var changed []*consumerGroup
	for _, n := range all {
		if _, unstored := opened[n.key.Name]; unstored && n.changed {
			changed = append(changed, n.group)
			delete(opened, n.key.Name)
		}
	}
	err = c.allNews(slices.DeleteFunc(all, func(n news) bool { return len(n.entries) == 0 && !n.history }))
	for i := 0; i < len(changed) && err == nil; i++ {
		err = changed[i].store()
	}
	return err
}

// openNews opens the stream whose key is at position i, and its consumer group.
func (c *Call) openNews(asked *reading, i int) (n news, err error) {
	if n.stream, err = c.stream(c.key(i)); err != nil || asked.group == 0 {
		return n, err
	}
	if n.group, err = n.consumerGroup(c.word(asked.group)); err == nil && n.group == nil {
		err = noKeyOrGroup(n.key, c.word(asked.group)) + " in XREADGROUP with GROUP option"
	}
	return n, err
}

// news returns the stream whose key is at position i, with the ID that belongs to it. opened has the streams by name, so
// that a stream that is named twice sees its earlier deliveries.
func (c *Call) news(asked *reading, i int, opened map[string]news) (n news, err error) {
	n, again := opened[c.word(i)]
	if !again {
		if n, err = c.openNews(asked, i); err != nil {
			return n, err
		}
		opened[n.key.Name] = n
	}
	switch word := c.word(i + asked.count); {
	case word == "$" && n.group == nil:
		n.after = n.last
	case word == "$":
		err = failf("The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by " +
			"specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.")
	case word == ">" && n.group == nil:
		err = failf("The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.")
	case word == ">":
		n.after = n.group.delivered
	default:
		n.after, err = parseStreamID([]byte(word), 0)
		n.history = n.group != nil
	}
	return n, err
}

func (n *news) read(asked *reading) (err error) {
	first, more := n.after.next()
	if !more {
		return nil
	}
	if n.group == nil {
		n.entries, err = n.between(first, lastID, chunklist.Back, asked.most)
		return err
	}
	name, most := n.call.word(asked.group+1), min(asked.most, mostDelivered)
	if n.history {
		n.entries, err = n.group.redeliver(name, first, most)
		n.changed = true
		return err
	}
	if n.entries, err = n.between(first, lastID, chunklist.Back, most); err != nil || len(n.entries) == 0 {
		return err
	}
	n.changed = true
	return n.group.deliver(name, n.entries, asked.noAck)
}

// allNews answers the entries of several streams.
func (c *Call) allNews(all []news) error {
	switch {
	case len(all) == 0:
		c.nullArray()
		return nil
	case c.resp3:
		c.pairs(len(all))
	default:
		c.array(len(all))
	}
	for _, n := range all {
		if !c.resp3 {
			c.array(2)
		}
		c.text(n.key.Name)
		if err := c.entries(n.entries); err != nil {
			return err
		}
	}
	return nil
}
