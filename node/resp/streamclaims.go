package resp

import (
	"math"
	"strings"
)

// claimRequest is an XCLAIM or XAUTOCLAIM under way.
type claimRequest struct {
	*consumerGroup

	minIdle      int64 // the least milliseconds since the last delivery
	deliveryTime int64 // the time of delivery to store
	deliveries   int64 // the count to store; negative: the count goes on
	force        bool  // claims entries that are not pending
	justID       bool

	claimant *consumer // nil until an entry is claimed
	claimed  [][]byte
	deleted  []streamID // were pending, and have left the stream
	changed  bool
}

func (c *Call) newClaimRequest() (t *claimRequest, err error) {
	t = &claimRequest{deliveryTime: c.Now(), deliveries: -1}
	if t.minIdle, err = c.Int(4); err != nil {
		return nil, Errorf("Invalid min-idle-time argument for %s", strings.ToUpper(c.Text(0)))
	}
	return t, nil
}

// claimEntry gives an entry to the consumer if the entry has been idle for long enough.
func (t *claimRequest) claimEntry(id streamID) error {
	_, old, err := t.seekID(id)
	if err != nil || old == nil && !t.force {
		return err
	}
	_, entry, err := t.stream.seekID(id)
	if err != nil {
		return err
	}
	if entry == nil {
		t.deleted, t.changed = append(t.deleted, id), true
		return t.removePending(id)
	}
	p := pendingEntry{id: id, deliveries: 1}
	if old != nil {
		if p = decodePending(old); t.consumerGroup.idleMillis(&p) < t.minIdle {
			return nil
		}
	}
	if p.delivered = t.deliveryTime; t.deliveries >= 0 {
		p.deliveries = t.deliveries
	} else if !t.justID {
		p.deliveries++
	}
	if t.claimant == nil {
		if t.claimant, err = t.touchConsumer(t.call.Text(3)); err != nil {
			return err
		}
	}
	t.claimed, t.changed = append(t.claimed, entry), true
	return t.assignPending(t.claimant, p)
}

// replyAndSave answers the claimed entries, and stores the group if it has changed.
func (t *claimRequest) replyAndSave() (err error) {
	if !t.justID && TotalLength(t.claimed) > MaxProcedureMemory { // XCLAIM may name one large entry many times
		return ErrProcedureMemory
	}
	if t.justID {
		t.call.WriteArray(len(t.claimed))
		for _, entry := range t.claimed {
			t.call.WriteText(entryID(entry).String())
		}
	} else {
		err = t.call.writeStreamEntries(t.claimed)
	}
	if err != nil || !t.changed {
		return err
	}
	return t.saveGroup()
}

func handleXClaim(c *Call) error {
	g, err := c.requireGroup()
	if err != nil {
		return err
	}
	t, err := c.newClaimRequest()
	if err != nil {
		return err
	}
	t.consumerGroup = g
	ids, _ := parseStreamIDs(c.Args[5:]) // the first word that is no ID is an option
	for i := 5 + len(ids); i < len(c.Args) && err == nil; i++ {
		i, err = t.parseOption(i)
	}
	if t.deliveryTime < 0 || t.deliveryTime > c.Now() {
		t.deliveryTime = c.Now()
	}
	for i := 0; i < len(ids) && err == nil; i++ {
		err = t.claimEntry(ids[i])
	}
	if err != nil {
		return err
	}
	return t.replyAndSave()
}

// parseOption reads the option of XCLAIM at position i, and returns the position of its last word.
func (t *claimRequest) parseOption(i int) (last int, err error) {
	c := t.call
	switch name, more := strings.ToUpper(c.Text(i)), i+1 < len(c.Args); {
	case name == "FORCE":
		t.force = true
		return i, nil
	case name == "JUSTID":
		t.justID = true
		return i, nil
	case more && name == "LASTID":
		id, err := parseStreamID(c.Args[i+1], 0)
		if id.compare(t.lastDelivered) > 0 {
			t.lastDelivered, t.changed = id, true
		}
		return i + 1, err
	case more && name == "IDLE":
		t.deliveryTime, err = c.Int(i + 1)
		t.deliveryTime = c.Now() - t.deliveryTime
	case more && name == "TIME":
		t.deliveryTime, err = c.Int(i + 1)
	case more && name == "RETRYCOUNT":
		t.deliveries, err = c.Int(i + 1)
	default:
		return i, Errorf("Unrecognized XCLAIM option '%s'", c.Args[i])
	}
	if err != nil {
		err = Errorf("Invalid %s option argument for XCLAIM", strings.ToUpper(c.Text(i)))
	}
	return i + 1, err
}

// attemptsPerClaim is how many pending entries XAUTOCLAIM examines for each entry that it may claim.
const attemptsPerClaim = 10

func handleXAutoClaim(c *Call) error {
	t, first, most, err := c.parseAutoClaimOptions()
	if err != nil {
		return err
	}
	if t.consumerGroup, err = c.requireGroup(); err != nil {
		return err
	}
	attempts := most * attemptsPerClaim
	all, err := t.selectPending(pendingFilter{first: first, last: maxStreamID, limit: attempts + 1}) // the one more is the cursor
	for ; len(all) > 0 && attempts > 0 && int64(len(t.claimed)+len(t.deleted)) < most && err == nil; attempts-- {
		err, all = t.claimEntry(all[0].id), all[1:]
	}
	if err != nil {
		return err
	}
	c.WriteArray(3)
	c.WriteText(append(all, pendingEntry{})[0].id.String())
	err = t.replyAndSave()
	c.WriteArray(len(t.deleted))
	for _, id := range t.deleted {
		c.WriteText(id.String())
	}
	return err
}

func (c *Call) parseAutoClaimOptions() (t *claimRequest, first streamID, most int64, err error) {
	if t, err = c.newClaimRequest(); err == nil {
		first, _, err = parseStreamRange(c.Args[5], []byte("+"))
	}
	most = 100
	for i := 6; i < len(c.Args) && err == nil; i++ {
		switch {
		case c.IsOption(i, "JUSTID"):
			t.justID = true
		case c.IsOption(i, "COUNT") && i+1 < len(c.Args):
			i++
			if most, err = c.Int(i); err != nil || most < 1 || most > math.MaxInt64/16 { // the bound of Redis
				err = Errorf("COUNT must be > 0")
			}
		default:
			err = ErrSyntax
		}
	}
	return t, first, min(most, maxDelivered), err
}
