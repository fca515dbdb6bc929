package resp

import (
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

var consumerCommands = []command{
	{
		name: "xack", syntax: "key group id [id ...]", arity: -4, flags: listWrites | fast, keys: oneKey, run: xack,
		summary: "Acknowledges pending entries, and returns their number.",
	},
	{
		name: "xautoclaim", syntax: "key group consumer min-idle-time start [COUNT count] [JUSTID]", arity: -6, flags: listWrites | fast,
		keys: oneKey, run: xautoclaim, summary: "Gives idle pending entries to a consumer.", differs: inPortions,
	},
	{
		name: "xclaim", arity: -6, flags: listWrites | fast, keys: oneKey, run: xclaim,
		syntax:  "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-ms] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
		summary: "Gives the named pending entries to a consumer.",
	},
	{
		name: "xgroup", syntax: "subcommand", arity: -2, summary: "Manages consumer groups.",
		differs: "The name of a group has 1000 bytes at most, and all consumers of a group take 128 KiB at most.",
		subs: []command{
			{
				name: "create", syntax: "key group id | $ [MKSTREAM] [ENTRIESREAD entries-read]", arity: -5, flags: listWrites, keys: secondKey,
				run: createGroup, summary: "Creates a consumer group.",
			},
			{
				name: "createconsumer", syntax: "key group consumer", arity: 5, flags: listWrites, keys: secondKey, run: createConsumer,
				summary: "Creates a consumer.",
			},
			{
				name: "delconsumer", syntax: "key group consumer", arity: 5, flags: listWrites, keys: secondKey, run: deleteConsumer,
				summary: "Removes a consumer with its pending entries, and returns their number.",
			},
			{
				name: "destroy", syntax: "key group", arity: 4, flags: listWrites, keys: secondKey, run: destroyGroup,
				summary: "Removes a consumer group.",
			},
			helpSub(),
			{
				name: "setid", syntax: "key group id | $ [ENTRIESREAD entries-read]", arity: -5, flags: listWrites, keys: secondKey, run: setGroupID,
				summary: "Sets the ID after which a consumer group delivers entries.",
			},
		},
	},
	{
		name: "xpending", syntax: "key group [[IDLE min-idle-time] start end count [consumer]]", arity: -3, flags: listReads, keys: oneKey,
		run: xpending, summary: "Returns the entries that were delivered and not acknowledged.",
	},
	{
		name: "xreadgroup", syntax: "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]",
		arity: -7, flags: listWrites, keys: streamKeys, run: xread, wait: &waits{kind: kv.ItemStream},
		summary: "Delivers new entries to a consumer, or its pending ones again. With BLOCK it waits for new entries.", differs: inPortions,
	},
}

const inPortions = "One command returns 10,000 entries of a stream at most. See [below](#consumer-groups)."

const errGroupNeedsKey = failure("ERR The XGROUP subcommand requires the key to exist. " +
	"Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.")

func noKeyOrGroup(key kv.Key, name string) failure {
	return failure(fmt.Sprintf("NOGROUP No such key '%s' or consumer group '%s'", key.Name, name))
}

// namedGroup opens the stream at position i, and the group whose name follows. The group is nil if it does not exist.
func (c *Call) namedGroup(i int) (*stream, *consumerGroup, error) {
	s, err := c.stream(c.key(i))
	if err != nil {
		return nil, nil, err
	}
	g, err := s.consumerGroup(c.word(i + 1))
	return s, g, err
}

// group opens the group of a command such as XCLAIM.
func (c *Call) group() (*consumerGroup, error) {
	s, g, err := c.namedGroup(1)
	if err == nil && g == nil {
		err = noKeyOrGroup(s.key, c.word(2))
	}
	return g, err
}

// subGroup opens the group of a subcommand. noKey is the error if the stream does not exist.
func (c *Call) subGroup(noKey error) (*consumerGroup, error) {
	s, g, err := c.namedGroup(2)
	switch {
	case err != nil || g != nil:
		return g, err
	case !s.there():
		return nil, noKey
	}
	return nil, failure(fmt.Sprintf("NOGROUP No such consumer group '%s' for key name '%s'", c.args[3], c.args[2]))
}

// subSyntax is the error for options that a subcommand does not take.
func (c *Call) subSyntax(parent string) error {
	return failf("unknown subcommand or wrong number of arguments for '%.128s'. Try %s HELP.", c.args[1], parent)
}

// groupOptions reads the options of XGROUP CREATE and SETID.
func (c *Call) groupOptions() (counted int64, makes bool, err error) {
	counted = unknownCount
	for i := 5; i < len(c.args) && err == nil; i++ {
		switch {
		case c.is(i, "MKSTREAM") && c.is(1, "CREATE"):
			makes = true
		case c.is(i, "ENTRIESREAD") && i+1 < len(c.args):
			i++
			if counted, err = c.integer(i); counted < unknownCount {
				err = failf("value for ENTRIESREAD must be positive or -1")
			}
		default:
			err = c.subSyntax("XGROUP")
		}
	}
	return counted, makes, err
}

// position reads the ID of XGROUP CREATE or SETID.
func (s *stream) position(word []byte) (streamID, error) {
	switch string(word) {
	case "$":
		return s.last, nil
	case "-":
		return streamID{}, nil
	case "+":
		return lastID, nil
	}
	return parseStreamID(word, 0)
}

func createGroup(c *Call) error {
	counted, makes, err := c.groupOptions()
	if err != nil {
		return err
	}
	name := c.word(3)
	s, g, err := c.namedGroup(2)
	switch {
	case err != nil:
		return err
	case !s.there() && !makes:
		return errGroupNeedsKey
	}
	switch _, err = s.position(c.args[4]); { // before the stream is stored: a transaction goes on after an error
	case err != nil:
		return err
	case g != nil:
		return failure("BUSYGROUP Consumer Group name already exists")
	case len(name) > longestGroupName:
		return failf("the name of a consumer group has %d bytes at most", longestGroupName)
	}
	if g, err = s.newGroup(name, nil); err != nil {
		return err
	}
	if i, listed := slices.BinarySearch(s.groups, name); !listed {
		s.groups = slices.Insert(s.groups, i, name)
	}
	if err = s.store(); err != nil {
		return err
	}
	return c.moveGroup(g, counted)
}

func setGroupID(c *Call) error {
	counted, _, err := c.groupOptions()
	if err != nil {
		return err
	}
	g, err := c.subGroup(errGroupNeedsKey)
	if err != nil {
		return err
	}
	return c.moveGroup(g, counted)
}

func (c *Call) moveGroup(g *consumerGroup, counted int64) (err error) {
	if g.delivered, err = g.stream.position(c.args[4]); err != nil {
		return err
	}
	g.counted = counted
	c.ok()
	return g.store()
}

// destroyGroup removes as many records of the group as one step takes. No head refers to the rest, which goes with the key.
func destroyGroup(c *Call) error {
	s, g, err := c.namedGroup(2)
	if err == nil && !s.there() {
		err = errGroupNeedsKey
	}
	if c.yes(g != nil); err != nil || g == nil {
		return err
	}
	if _, err = s.sweep(g.prefix); err != nil {
		return err
	}
	s.groups = slices.DeleteFunc(s.groups, func(name string) bool { return name == g.name })
	return s.store()
}

func createConsumer(c *Call) error {
	g, err := c.subGroup(errGroupNeedsKey)
	if err != nil {
		return err
	}
	_, who := g.find(c.word(4))
	if c.yes(who == nil); who != nil {
		return nil
	}
	if _, err = g.meet(c.word(4)); err != nil {
		return err
	}
	return g.store()
}

func deleteConsumer(c *Call) error {
	g, err := c.subGroup(errGroupNeedsKey)
	if err != nil {
		return err
	}
	i, who := g.find(c.word(4))
	if who == nil {
		c.int(0)
		return nil
	}
	c.int(who.pending)
	all, err := g.selected(selector{last: lastID, most: math.MaxInt64, of: who})
	for n := 0; n < len(all) && err == nil; n++ {
		err = g.acknowledge(all[n].id)
	}
	if err != nil {
		return err
	}
	g.consumers = slices.Delete(g.consumers, i, i+1)
	return g.store()
}

func xack(c *Call) error {
	_, g, err := c.namedGroup(1)
	if err != nil || g == nil {
		c.int(0)
		return err
	}
	before := g.Len()
	ids, err := parseStreamIDs(c.args[3:])
	for i := 0; i < len(ids) && err == nil; i++ {
		err = g.acknowledge(ids[i])
	}
	if c.int(int64(before - g.Len())); err != nil || g.Len() == before {
		return err
	}
	return g.store()
}

func xpending(c *Call) error {
	if len(c.args) == 3 {
		return c.pendingSummary()
	}
	asked, name, err := c.pendingOptions()
	if err != nil {
		return err
	}
	g, err := c.group()
	if err != nil {
		return err
	}
	if name < len(c.args) {
		if _, asked.of = g.find(c.word(name)); asked.of == nil {
			asked.most = 0
		}
	}
	all, err := g.selected(asked)
	if err == nil {
		err = g.holdOwnerNames(all)
	}
	if err != nil {
		return err
	}
	c.array(len(all))
	for _, p := range all {
		c.values(p.id, g.owner(&p).name, g.idle(&p), p.deliveries)
	}
	return nil
}

// pendingOptions reads the long form of XPENDING. name is the position of the consumer, if the command has one.
func (c *Call) pendingOptions() (s selector, name int, err error) {
	i := 3
	if c.is(i, "IDLE") {
		i += 2
	}
	if len(c.args) < i+3 || len(c.args) > 9 {
		return s, 0, errSyntax
	}
	if i > 3 {
		s.idle, err = c.integer(4)
	}
	if err == nil {
		s.most, err = c.integer(i + 2)
	}
	if err == nil {
		s.first, s.last, err = streamRange(c.args[i], c.args[i+1])
	}
	return s, i + 3, err
}

func (c *Call) pendingSummary() error {
	g, err := c.group()
	if err != nil {
		return err
	}
	c.array(4)
	c.int(int64(g.Len()))
	if g.Len() == 0 {
		c.null()
		c.null()
		c.nullArray()
		return nil
	}
	for _, end := range []chunklist.End{chunklist.Front, chunklist.Back} {
		element, err := g.outermost(end)
		if err != nil {
			return err
		}
		c.text(idOf(element).String())
	}
	busy := slices.DeleteFunc(g.consumers, func(who *consumer) bool { return who.pending == 0 })
	c.array(len(busy))
	for _, who := range busy {
		c.values(who.name, strconv.FormatInt(who.pending, 10))
	}
	return nil
}
