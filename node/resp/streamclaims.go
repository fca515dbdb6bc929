package resp

import (
	"math"
	"strings"
)

// takeover is an XCLAIM or XAUTOCLAIM under way.
type takeover struct {
	*consumerGroup

	idle       int64 // the least milliseconds since the last delivery
	at         int64 // the time of delivery to store
	deliveries int64 // the count to store; negative: the count goes on
	force      bool  // claims entries that are not pending
	justID     bool

	claimant *consumer // nil until an entry is claimed
	claimed  [][]byte
	deleted  []streamID // were pending, and have left the stream
	changed  bool
}

func (c *Call) takeover() (t *takeover, err error) {
	t = &takeover{at: c.now(), deliveries: -1}
	if t.idle, err = c.integer(4); err != nil {
		return nil, failf("Invalid min-idle-time argument for %s", strings.ToUpper(c.word(0)))
	}
	return t, nil
}

// claim gives an entry to the consumer if the entry has been idle for long enough.
func (t *takeover) claim(id streamID) error {
	_, old, err := t.seek(id)
	if err != nil || old == nil && !t.force {
		return err
	}
	_, entry, err := t.stream.seek(id)
	if err != nil {
		return err
	}
	if entry == nil {
		t.deleted, t.changed = append(t.deleted, id), true
		return t.acknowledge(id)
	}
	p := pending{id: id, deliveries: 1}
	if old != nil {
		if p = decodePending(old); t.consumerGroup.idle(&p) < t.idle {
			return nil
		}
	}
	if p.delivered = t.at; t.deliveries >= 0 {
		p.deliveries = t.deliveries
	} else if !t.justID {
		p.deliveries++
	}
	if t.claimant == nil {
		if t.claimant, err = t.meet(t.call.word(3)); err != nil {
			return err
		}
	}
	t.claimed, t.changed = append(t.claimed, entry), true
	return t.assign(t.claimant, p)
}

// finish answers the claimed entries, and stores the group if it has changed.
func (t *takeover) finish() (err error) {
	if !t.justID && totalLength(t.claimed) > heldByProgram { // XCLAIM may name one large entry many times
		return errProgramMemory
	}
	if t.justID {
		t.call.array(len(t.claimed))
		for _, entry := range t.claimed {
			t.call.text(idOf(entry).String())
		}
	} else {
		err = t.call.entries(t.claimed)
	}
	if err != nil || !t.changed {
		return err
	}
	return t.store()
}

func xclaim(c *Call) error {
	g, err := c.group()
	if err != nil {
		return err
	}
	t, err := c.takeover()
	if err != nil {
		return err
	}
	t.consumerGroup = g
	ids, _ := parseStreamIDs(c.args[5:]) // the first word that is no ID is an option
	for i := 5 + len(ids); i < len(c.args) && err == nil; i++ {
		i, err = t.option(i)
	}
	if t.at < 0 || t.at > c.now() {
		t.at = c.now()
	}
	for i := 0; i < len(ids) && err == nil; i++ {
		err = t.claim(ids[i])
	}
	if err != nil {
		return err
	}
	return t.finish()
}

// option reads the option of XCLAIM at position i, and returns the position of its last word.
func (t *takeover) option(i int) (last int, err error) {
	c := t.call
	switch name, more := strings.ToUpper(c.word(i)), i+1 < len(c.args); {
	case name == "FORCE":
		t.force = true
		return i, nil
	case name == "JUSTID":
		t.justID = true
		return i, nil
	case more && name == "LASTID":
		id, err := parseStreamID(c.args[i+1], 0)
		if id.compare(t.delivered) > 0 {
			t.delivered, t.changed = id, true
		}
		return i + 1, err
	case more && name == "IDLE":
		t.at, err = c.integer(i + 1)
		t.at = c.now() - t.at
	case more && name == "TIME":
		t.at, err = c.integer(i + 1)
	case more && name == "RETRYCOUNT":
		t.deliveries, err = c.integer(i + 1)
	default:
		return i, failf("Unrecognized XCLAIM option '%s'", c.args[i])
	}
	if err != nil {
		err = failf("Invalid %s option argument for XCLAIM", strings.ToUpper(c.word(i)))
	}
	return i + 1, err
}

// attemptsPerClaim is how many pending entries XAUTOCLAIM examines for each entry that it may claim.
const attemptsPerClaim = 10

func xautoclaim(c *Call) error {
	t, first, most, err := c.autoClaimOptions()
	if err != nil {
		return err
	}
	if t.consumerGroup, err = c.group(); err != nil {
		return err
	}
	attempts := most * attemptsPerClaim
	all, err := t.selected(selector{first: first, last: lastID, most: attempts + 1}) // the one more is the cursor
	for ; len(all) > 0 && attempts > 0 && int64(len(t.claimed)+len(t.deleted)) < most && err == nil; attempts-- {
		err, all = t.claim(all[0].id), all[1:]
	}
	if err != nil {
		return err
	}
	c.array(3)
	c.text(append(all, pending{})[0].id.String())
	err = t.finish()
	c.array(len(t.deleted))
	for _, id := range t.deleted {
		c.text(id.String())
	}
	return err
}

func (c *Call) autoClaimOptions() (t *takeover, first streamID, most int64, err error) {
	if t, err = c.takeover(); err == nil {
		first, _, err = streamRange(c.args[5], []byte("+"))
	}
	most = 100
	for i := 6; i < len(c.args) && err == nil; i++ {
		switch {
		case c.is(i, "JUSTID"):
			t.justID = true
		case c.is(i, "COUNT") && i+1 < len(c.args):
			i++
			if most, err = c.integer(i); err != nil || most < 1 || most > math.MaxInt64/16 { // the bound of Redis
				err = failf("COUNT must be > 0")
			}
		default:
			err = errSyntax
		}
	}
	return t, first, min(most, mostDelivered), err
}
