package resp

import (
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

var ConsumerGroupCommands = []Spec{
	{
		Name: "xack", Syntax: "key group id [id ...]", Arity: -4, Flags: writeFlags | Fast, Keys: OneKey, Run: handleXAck,
		Summary: "Acknowledges pending entries, and returns their number.",
	},
	{
		Name: "xautoclaim", Syntax: "key group consumer min-idle-time start [COUNT count] [JUSTID]", Arity: -6, Flags: writeFlags | Fast,
		Keys: OneKey, Run: handleXAutoClaim, Summary: "Gives idle pending entries to a consumer.", Differs: noteDeliveryLimit,
	},
	{
		Name: "xclaim", Arity: -6, Flags: writeFlags | Fast, Keys: OneKey, Run: handleXClaim,
		Syntax:  "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-ms] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
		Summary: "Gives the named pending entries to a consumer.",
	},
	{
		Name: "xgroup", Syntax: "subcommand", Arity: -2, Summary: "Manages consumer groups.",
		Differs: "The name of a group has 1000 bytes at most, and all consumers of a group take 128 KiB at most.",
		Subcommands: []Spec{
			{
				Name: "create", Syntax: "key group id | $ [MKSTREAM] [ENTRIESREAD entries-read]", Arity: -5, Flags: writeFlags, Keys: SecondKey,
				Run: handleXGroupCreate, Summary: "Creates a consumer group.",
			},
			{
				Name: "createconsumer", Syntax: "key group consumer", Arity: 5, Flags: writeFlags, Keys: SecondKey, Run: handleXGroupCreateConsumer,
				Summary: "Creates a consumer.",
			},
			{
				Name: "delconsumer", Syntax: "key group consumer", Arity: 5, Flags: writeFlags, Keys: SecondKey, Run: handleXGroupDelConsumer,
				Summary: "Removes a consumer with its pending entries, and returns their number.",
			},
			{
				Name: "destroy", Syntax: "key group", Arity: 4, Flags: writeFlags, Keys: SecondKey, Run: handleXGroupDestroy,
				Summary: "Removes a consumer group.",
			},
			HelpSubcommand(),
			{
				Name: "setid", Syntax: "key group id | $ [ENTRIESREAD entries-read]", Arity: -5, Flags: writeFlags, Keys: SecondKey, Run: handleXGroupSetID,
				Summary: "Sets the ID after which a consumer group delivers entries.",
			},
		},
	},
	{
		Name: "xpending", Syntax: "key group [[IDLE min-idle-time] start end count [consumer]]", Arity: -3, Flags: readFlags, Keys: OneKey,
		Run: handleXPending, Summary: "Returns the entries that were delivered and not acknowledged.",
	},
	{
		Name: "xreadgroup", Syntax: "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]",
		Arity: -7, Flags: writeFlags, Keys: StreamKeys, Run: handleXRead, Blocking: &Blocking{Kind: kv.ItemStream},
		Summary: "Delivers new entries to a consumer, or its pending ones again. With BLOCK it waits for new entries.", Differs: noteDeliveryLimit,
	},
}

const noteDeliveryLimit = "One command returns 10,000 entries of a stream at most. See [below](#consumer-groups)."

const errGroupNeedsKey = Error("ERR The XGROUP subcommand requires the key to exist. " +
	"Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.")

func noKeyOrGroup(key kv.Key, name string) Error {
	return Error(fmt.Sprintf("NOGROUP No such key '%s' or consumer group '%s'", key.Name, name))
}

// openStreamAndGroup opens the stream at position i, and the group whose name follows. The group is nil if it does not exist.
func (c *Call) openStreamAndGroup(i int) (*stream, *consumerGroup, error) {
	s, err := c.openStream(c.Key(i))
	if err != nil {
		return nil, nil, err
	}
	g, err := s.openGroup(c.Text(i + 1))
	return s, g, err
}

// requireGroup opens the group of a command such as XCLAIM.
func (c *Call) requireGroup() (*consumerGroup, error) {
	s, g, err := c.openStreamAndGroup(1)
	if err == nil && g == nil {
		err = noKeyOrGroup(s.key, c.Text(2))
	}
	return g, err
}

// requireSubcommandGroup opens the group of a subcommand. noKey is the error if the stream does not exist.
func (c *Call) requireSubcommandGroup(noKey error) (*consumerGroup, error) {
	s, g, err := c.openStreamAndGroup(2)
	switch {
	case err != nil || g != nil:
		return g, err
	case !s.exists():
		return nil, noKey
	}
	return nil, Error(fmt.Sprintf("NOGROUP No such consumer group '%s' for key name '%s'", c.Args[3], c.Args[2]))
}

// subcommandSyntaxError is the error for options that a subcommand does not take.
func (c *Call) subcommandSyntaxError(parent string) error {
	return Errorf("unknown subcommand or wrong number of arguments for '%.128s'. Try %s HELP.", c.Args[1], parent)
}

// parseGroupOptions reads the options of XGROUP CREATE and SETID.
func (c *Call) parseGroupOptions() (counted int64, makes bool, err error) {
	counted = unknownCount
	for i := 5; i < len(c.Args) && err == nil; i++ {
		switch {
		case c.IsOption(i, "MKSTREAM") && c.IsOption(1, "CREATE"):
			makes = true
		case c.IsOption(i, "ENTRIESREAD") && i+1 < len(c.Args):
			i++
			if counted, err = c.Int(i); counted < unknownCount {
				err = Errorf("value for ENTRIESREAD must be positive or -1")
			}
		default:
			err = c.subcommandSyntaxError("XGROUP")
		}
	}
	return counted, makes, err
}

// parseGroupID reads the ID of XGROUP CREATE or SETID.
func (s *stream) parseGroupID(word []byte) (streamID, error) {
	switch string(word) {
	case "$":
		return s.lastID, nil
	case "-":
		return streamID{}, nil
	case "+":
		return maxStreamID, nil
	}
	return parseStreamID(word, 0)
}

func handleXGroupCreate(c *Call) error {
	counted, makes, err := c.parseGroupOptions()
	if err != nil {
		return err
	}
	name := c.Text(3)
	s, g, err := c.openStreamAndGroup(2)
	switch {
	case err != nil:
		return err
	case !s.exists() && !makes:
		return errGroupNeedsKey
	}
	switch _, err = s.parseGroupID(c.Args[4]); { // before the stream is stored: a transaction goes on after an error
	case err != nil:
		return err
	case g != nil:
		return Error("BUSYGROUP Consumer Group name already exists")
	case len(name) > maxGroupName:
		return Errorf("the name of a consumer group has %d bytes at most", maxGroupName)
	}
	if g, err = s.newGroup(name, nil); err != nil {
		return err
	}
	if i, listed := slices.BinarySearch(s.groups, name); !listed {
		s.groups = slices.Insert(s.groups, i, name)
	}
	if err = s.saveStream(); err != nil {
		return err
	}
	return c.moveGroup(g, counted)
}

func handleXGroupSetID(c *Call) error {
	counted, _, err := c.parseGroupOptions()
	if err != nil {
		return err
	}
	g, err := c.requireSubcommandGroup(errGroupNeedsKey)
	if err != nil {
		return err
	}
	return c.moveGroup(g, counted)
}

func (c *Call) moveGroup(g *consumerGroup, counted int64) (err error) {
	if g.lastDelivered, err = g.stream.parseGroupID(c.Args[4]); err != nil {
		return err
	}
	g.entriesRead = counted
	c.WriteOK()
	return g.saveGroup()
}

// handleXGroupDestroy removes as many records of the group as one step takes. No head refers to the rest, which goes with the key.
func handleXGroupDestroy(c *Call) error {
	s, g, err := c.openStreamAndGroup(2)
	if err == nil && !s.exists() {
		err = errGroupNeedsKey
	}
	if c.WriteBool(g != nil); err != nil || g == nil {
		return err
	}
	if _, err = s.removeByPrefix(g.prefix); err != nil {
		return err
	}
	s.groups = slices.DeleteFunc(s.groups, func(name string) bool { return name == g.name })
	return s.saveStream()
}

func handleXGroupCreateConsumer(c *Call) error {
	g, err := c.requireSubcommandGroup(errGroupNeedsKey)
	if err != nil {
		return err
	}
	_, who := g.findConsumer(c.Text(4))
	if c.WriteBool(who == nil); who != nil {
		return nil
	}
	if _, err = g.touchConsumer(c.Text(4)); err != nil {
		return err
	}
	return g.saveGroup()
}

func handleXGroupDelConsumer(c *Call) error {
	g, err := c.requireSubcommandGroup(errGroupNeedsKey)
	if err != nil {
		return err
	}
	i, who := g.findConsumer(c.Text(4))
	if who == nil {
		c.WriteInt(0)
		return nil
	}
	c.WriteInt(who.pending)
	all, err := g.selectPending(pendingFilter{last: maxStreamID, limit: math.MaxInt64, consumer: who})
	for n := 0; n < len(all) && err == nil; n++ {
		err = g.removePending(all[n].id)
	}
	if err != nil {
		return err
	}
	g.consumers = slices.Delete(g.consumers, i, i+1)
	return g.saveGroup()
}

func handleXAck(c *Call) error {
	_, g, err := c.openStreamAndGroup(1)
	if err != nil || g == nil {
		c.WriteInt(0)
		return err
	}
	before := g.Len()
	ids, err := parseStreamIDs(c.Args[3:])
	for i := 0; i < len(ids) && err == nil; i++ {
		err = g.removePending(ids[i])
	}
	if c.WriteInt(int64(before - g.Len())); err != nil || g.Len() == before {
		return err
	}
	return g.saveGroup()
}

func handleXPending(c *Call) error {
	if len(c.Args) == 3 {
		return c.writePendingSummary()
	}
	asked, name, err := c.parsePendingOptions()
	if err != nil {
		return err
	}
	g, err := c.requireGroup()
	if err != nil {
		return err
	}
	if name < len(c.Args) {
		if _, asked.consumer = g.findConsumer(c.Text(name)); asked.consumer == nil {
			asked.limit = 0
		}
	}
	all, err := g.selectPending(asked)
	if err == nil {
		err = g.reserveConsumerNames(all)
	}
	if err != nil {
		return err
	}
	c.WriteArray(len(all))
	for _, p := range all {
		c.writeValueArray(p.id, g.consumerOf(&p).name, g.idleMillis(&p), p.deliveries)
	}
	return nil
}

// parsePendingOptions reads the long form of XPENDING. name is the position of the consumer, if the command has one.
func (c *Call) parsePendingOptions() (s pendingFilter, name int, err error) {
	i := 3
	if c.IsOption(i, "IDLE") {
		i += 2
	}
	if len(c.Args) < i+3 || len(c.Args) > 9 {
		return s, 0, ErrSyntax
	}
	if i > 3 {
		s.minIdle, err = c.Int(4)
	}
	if err == nil {
		s.limit, err = c.Int(i + 2)
	}
	if err == nil {
		s.first, s.last, err = parseStreamRange(c.Args[i], c.Args[i+1])
	}
	return s, i + 3, err
}

func (c *Call) writePendingSummary() error {
	g, err := c.requireGroup()
	if err != nil {
		return err
	}
	c.WriteArray(4)
	c.WriteInt(int64(g.Len()))
	if g.Len() == 0 {
		c.WriteNull()
		c.WriteNull()
		c.WriteNullArray()
		return nil
	}
	for _, end := range []chunklist.End{chunklist.Front, chunklist.Back} {
		element, err := g.elementAtEnd(end)
		if err != nil {
			return err
		}
		c.WriteText(entryID(element).String())
	}
	busy := slices.DeleteFunc(g.consumers, func(who *consumer) bool { return who.pending == 0 })
	c.WriteArray(len(busy))
	for _, who := range busy {
		c.writeValueArray(who.name, strconv.FormatInt(who.pending, 10))
	}
	return nil
}
