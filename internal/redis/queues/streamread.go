package queues

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/internal/chunklist"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// xrangeHandler returns the handler of XRANGE or XREVRANGE, which reads towards the given end.
func xrangeHandler(to chunklist.End) func(*command.Call) error {
	return func(c *command.Call) error {
		low, high := 2, 3
		if to == chunklist.Front {
			low, high = 3, 2
		}
		first, last, err := parseStreamRange(c.Args[low], c.Args[high])
		if err != nil {
			return err
		}
		limit := int64(math.MaxInt64)
		for i := 4; i < len(c.Args); i += 2 {
			if i+1 == len(c.Args) || !c.IsOption(i, "COUNT") {
				return proto.ErrSyntax
			}
			if limit, err = c.Int(i + 1); err != nil {
				return err
			}
		}
		s, err := openStream(c, c.Key(1))
		if err != nil {
			return err
		}
		if limit <= 0 && s.exists() {
			c.WriteNullArray()
			return nil
		}
		entries, err := s.readRange(first, last, to, limit)
		if err != nil {
			return err
		}
		return writeStreamEntries(c, entries)
	}
}

// xreadOptions holds the options of XREAD or XREADGROUP.
type xreadOptions struct {
	limit    int64
	firstKey int // position of the first key in the arguments
	keyCount int // number of keys, which are followed by the same number of IDs
	group    int // position of the consumer group's name in the arguments; 0 in XREAD
	noAck    bool
}

func parseReadOptions(c *command.Call) (r xreadOptions, err error) {
	for i := 1; i < len(c.Args) && r.firstKey == 0 && err == nil; i++ {
		i, err = r.parseOption(c, i)
	}
	if r.limit <= 0 {
		r.limit = math.MaxInt64
	}
	switch {
	case err != nil:
	case r.firstKey == 0:
		err = proto.ErrSyntax
	case (len(c.Args)-r.firstKey)%2 == 1:
		err = proto.Errorf("Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
	case r.group == 0 && c.IsOption(0, "XREADGROUP"):
		err = proto.Errorf("Missing GROUP option for XREADGROUP")
	}
	return r, err
}

// parseOption parses the option at position i, and returns the position of its last argument.
func (r *xreadOptions) parseOption(c *command.Call, i int) (last int, err error) {
	switch rest := len(c.Args) - i - 1; {
	case rest > 0 && c.IsOption(i, "BLOCK"):
		_, err = c.ParseTimeoutMillis(i + 1)
		return i + 1, err
	case rest > 0 && c.IsOption(i, "COUNT"):
		r.limit, err = c.Int(i + 1)
		return i + 1, err
	case rest > 0 && c.IsOption(i, "STREAMS"):
		r.firstKey, r.keyCount = i+1, rest/2
		return i, nil
	case rest > 1 && c.IsOption(i, "GROUP"):
		r.group, last = i+1, i+2
	case c.IsOption(i, "NOACK"):
		r.noAck, last = true, i
	default:
		return i, proto.ErrSyntax
	}
	if c.IsOption(0, "XREAD") {
		err = proto.Errorf("The %s option is only supported by XREADGROUP. You called XREAD instead.", strings.ToUpper(c.Text(i)))
	}
	return last, err
}

// ReadCommandPrefix returns the arguments of XREAD or XREADGROUP that precede the first key, without repeated
// options. It omits BLOCK, because the node to which the client is connected handles the timeout.
func ReadCommandPrefix(c *command.Call) ([][]byte, error) {
	r, err := parseReadOptions(c)
	if err != nil {
		return nil, err
	}
	args := [][]byte{c.Args[0]}
	if r.group > 0 {
		args = append(args, c.Args[r.group-1:r.group+2]...)
	}
	if r.limit != math.MaxInt64 {
		args = append(args, []byte("COUNT"), strconv.AppendInt(nil, r.limit, 10))
	}
	if r.noAck {
		args = append(args, []byte("NOACK"))
	}
	return append(args, c.Args[r.firstKey-1]), nil
}

// LastStreamID returns the highest ID that was ever added to a stream.
func LastStreamID(c *command.Call, key kv.Key) (string, error) {
	s, err := openStream(c, key)
	if err != nil {
		return "", err
	}
	return s.lastID.String(), nil
}

// Errors for a client that is blocked in XREADGROUP.
const (
	ErrStreamGone = proto.Error("UNBLOCKED the stream key no longer exists")
	ErrGroupGone  = proto.Error("NOGROUP the consumer group this client was blocked on no longer exists")
)

// HasUndelivered reports whether a stream has entries after the last one that a consumer group delivered. It returns
// [ErrStreamGone] or [ErrGroupGone] if the stream or the group does not exist.
func HasUndelivered(c *command.Call, key kv.Key, group string) (bool, error) {
	s, err := openStream(c, key)
	if errors.Is(err, proto.ErrWrongType) || err == nil && !s.exists() {
		return false, ErrStreamGone
	}
	if err != nil {
		return false, err
	}
	g, err := s.openGroup(group)
	if g == nil {
		return false, cmp.Or[error](err, ErrGroupGone)
	}
	return g.lastDelivered.compare(s.lastID) < 0, err
}

// streamRead is the part of an XREAD or XREADGROUP that reads one stream.
type streamRead struct {
	*stream

	group   *consumerGroup // the consumer group of XREADGROUP; nil in XREAD
	history bool           // the consumer rereads its pending entries, so the stream appears in the reply even if there are none
	after   streamID
	entries [][]byte
	changed bool // the consumer group has unsaved changes
}

// handleXRead implements XREAD and XREADGROUP. It saves the consumer groups last, so that a failed command
// changes nothing, even in a transaction or script that continues after the error.
func handleXRead(c *command.Call) error {
	opts, err := parseReadOptions(c)
	if err != nil {
		return err
	}
	all, opened := make([]streamRead, opts.keyCount), map[string]streamRead{}
	for i := range all {
		if all[i], err = prepareStreamRead(c, &opts, opts.firstKey+i, opened); err != nil {
			return err
		}
		if err = all[i].readEntries(&opts); err != nil {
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
	err = writeStreamReads(c, slices.DeleteFunc(all, func(n streamRead) bool { return len(n.entries) == 0 && !n.history }))
	for i := 0; i < len(changed) && err == nil; i++ {
		err = changed[i].saveGroup()
	}
	return err
}

// openStreamRead opens the stream whose key is at position i, and its consumer group if the command has one.
func openStreamRead(c *command.Call, opts *xreadOptions, i int) (n streamRead, err error) {
	if n.stream, err = openStream(c, c.Key(i)); err != nil || opts.group == 0 {
		return n, err
	}
	if n.group, err = n.openGroup(c.Text(opts.group)); err == nil && n.group == nil {
		err = noKeyOrGroup(n.key, c.Text(opts.group)) + " in XREADGROUP with GROUP option"
	}
	return n, err
}

// prepareStreamRead opens the stream named by argument i of the command, and parses the ID to read after.
// Open streams are cached in opened. If a command names a stream twice, the second read therefore sees what
// the first has delivered.
func prepareStreamRead(c *command.Call, opts *xreadOptions, i int, opened map[string]streamRead) (n streamRead, err error) {
	n, again := opened[c.Text(i)]
	if !again {
		if n, err = openStreamRead(c, opts, i); err != nil {
			return n, err
		}
		opened[n.key.Name] = n
	}
	switch arg := c.Text(i + opts.keyCount); {
	case arg == "$" && n.group == nil:
		n.after = n.lastID
	case arg == "$":
		err = proto.Errorf("The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by " +
			"specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.")
	case arg == ">" && n.group == nil:
		err = proto.Errorf("The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.")
	case arg == ">":
		n.after = n.group.lastDelivered
	default:
		n.after, err = parseStreamID([]byte(arg), 0)
		n.history = n.group != nil
	}
	return n, err
}

func (n *streamRead) readEntries(opts *xreadOptions) (err error) {
	first, more := n.after.next()
	if !more {
		return nil
	}
	if n.group == nil {
		n.entries, err = n.readRange(first, maxStreamID, chunklist.Back, opts.limit)
		return err
	}
	name, limit := n.call.Text(opts.group+1), min(opts.limit, maxDelivered)
	if n.history {
		n.entries, err = n.group.redeliverPending(name, first, limit)
		n.changed = true
		return err
	}
	if n.entries, err = n.readRange(first, maxStreamID, chunklist.Back, limit); err != nil || len(n.entries) == 0 {
		return err
	}
	n.changed = true
	return n.group.deliverNew(name, n.entries, opts.noAck)
}

// writeStreamReads writes the reply of XREAD or XREADGROUP.
func writeStreamReads(c *command.Call, all []streamRead) error {
	switch {
	case len(all) == 0:
		c.WriteNullArray()
		return nil
	case c.RESP3:
		c.WriteMap(len(all))
	default:
		c.WriteArray(len(all))
	}
	for _, n := range all {
		if !c.RESP3 {
			c.WriteArray(2)
		}
		c.WriteText(n.key.Name)
		if err := writeStreamEntries(c, n.entries); err != nil {
			return err
		}
	}
	return nil
}
