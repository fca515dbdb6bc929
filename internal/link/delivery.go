package link

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

const (
	// batchBytes is the size at which a request takes no more records. A larger record travels by itself.
	batchBytes = 2 << 20
	// maxAttempts limits how often a delivery offers a record, for example because its ticket has become stale.
	maxAttempts = 3
	// offerLifetime is the time after which a delivery offers its unsent records again, so that few tickets are stale on a slow line.
	offerLifetime = 30 * time.Second
)

// delivery takes up to MaxRecords records to the peer.
type delivery struct {
	*sender

	failed     map[kv.Key]error
	again      []Offer // the failed records that another attempt may deliver
	postponed  []Offer // large records
	takesLarge bool
	outdated   []Offer // the unsent records whose offers are too old
	isRetry    bool
	staged     map[valueID]bool // the values that the previous attempt has sent ahead

	// The request that is being filled, and the offer for each of its records.
	request Request
	packed  []Offer
	size    int
}

// deliverBatch delivers records as their first sender, or as another replica.
func (l *sender) deliverBatch(ctx context.Context, offers []Offer, isFirst bool) map[kv.Key]error {
	if isFirst {
		return l.deliverRecords(ctx, offers)
	}
	return l.deliverDeferred(ctx, offers)
}

// deliverRecords returns the keys that the peer has not acknowledged, with the reasons.
func (l *sender) deliverRecords(ctx context.Context, offers []Offer) map[kv.Key]error {
	d := &delivery{sender: l, failed: make(map[kv.Key]error), staged: make(map[valueID]bool)}
	for ; len(offers) > 0; offers, d.outdated = d.outdated, nil {
		d.runAttempts(ctx, offers)
	}
	d.takesLarge = true
	for _, o := range d.postponed {
		select {
		case l.large <- struct{}{}:
			d.runAttempts(ctx, []Offer{o}) // another replica may have sent it meanwhile
			<-l.large
		case <-ctx.Done():
			d.failed[o.Key] = ctx.Err()
		}
	}
	return d.failed
}

func (d *delivery) runAttempts(ctx context.Context, offers []Offer) {
	for attempt := 0; attempt < maxAttempts && len(offers) > 0; attempt++ {
		for _, o := range offers {
			delete(d.failed, o.Key)
		}
		d.again = nil
		d.isRetry = attempt > 0
		// The ticket comes before the read. In the other order, the peer could delete the value that was read, send the
		// tombstone here, garbage-collect it, and then issue a ticket under which it accepts the value.
		wanted, tickets := d.offerRecords(ctx, offers) // rule ticket-first
		p, offered := d.readMajority(ctx, wanted), time.Now()
		for i, o := range wanted {
			if b := &p.ballots[i]; !b.isMajority(b.replied) {
				d.failed[o.Key] = describeRecord(o.Key, errors.New(p.describeFailure()))
			} else if err := d.packRecord(ctx, message.Fence{Digest: p.view.Digest()}, o, tickets[i]); err != nil {
				d.failed[o.Key], d.again = describeRecord(o.Key, err), append(d.again, o)
			}
			if d.size < d.readPace().findRequestBytes() && i < len(wanted)-1 {
				continue
			}
			d.sendPacked(ctx)
			if time.Since(offered) > offerLifetime {
				d.outdated = append(d.outdated, wanted[i+1:]...)
				break
			}
		}
		offers = d.again
	}
}

// exchangeBatch sends a request about the given records, notes those that have failed, and returns a result for each.
func (d *delivery) exchangeBatch(ctx context.Context, m Method, req *Request, about []Offer) (results []Result, hasReplied bool) {
	var reply Reply
	err := d.checkHeartbeat()
	if err == nil {
		reply, err = d.callPeer(ctx, m, req)
		d.updateCounts(func(c *Counts) {
			if m == MethodOffer {
				c.Offers, c.Offered = c.Offers+1, c.Offered+uint64(len(req.Offers))
			} else {
				c.Merges, c.Sent = c.Merges+1, c.Sent+min(countHeld(reply.Results), uint64(len(req.Parcels)))
			}
		})
	}
	if hasReplied = err == nil && len(reply.Results) == len(about); !hasReplied {
		reply = Reply{Results: make([]Result, len(about)), Failure: "its reply has the wrong length"}
	}
	if err == nil {
		err = &obstacleError{ObstaclePeer, "the peer cannot store some records: " + reply.Failure}
	}
	for i, o := range about {
		if r := reply.Results[i]; r.Outcome == Failed || (m == MethodMerge && r.Outcome != Held) {
			d.failed[o.Key] = err
		}
	}
	return reply.Results, hasReplied
}

// offerRecords returns the records that the peer wants, and their tickets.
func (d *delivery) offerRecords(ctx context.Context, offers []Offer) (wanted []Offer, tickets []uint64) {
	f := d.newFilter(0)
	offers = slices.DeleteFunc(slices.Clone(offers), func(o Offer) bool {
		err := f.checkKey(o.Key)
		if err != nil {
			d.failed[o.Key] = describeRecord(o.Key, err)
		}
		return err != nil
	})
	results, _ := d.exchangeInParts(ctx, MethodOffer, &Request{Offers: offers}, offers)
	for i, r := range results {
		if r.Outcome == Differs {
			wanted, tickets = append(wanted, offers[i]), append(tickets, r.Ticket)
		}
	}
	return wanted, tickets
}

// readMajority repairs this node's copies from the other replicas. Otherwise a replica that has missed a delete would send the
// value after the peer has garbage-collected the tombstone.
func (d *delivery) readMajority(ctx context.Context, offers []Offer) *poll {
	p := d.planPoll(len(offers), func(i int) kv.Key { return offers[i].Key })
	d.runPoll(ctx, p, opRead, func(m *MemberRequest, i int) {
		number := d.cfg.Replica.StoredReapNumber(findSlot(p.view, offers[i].Key).Partition)
		m.offers, m.reaps = append(m.offers, offers[i]), append(m.reaps, number)
	})
	return p
}

// repairCopies merges the records in a replica's reply. The reply counts only for the keys for which that succeeds.
func (l *sender) repairCopies(ctx context.Context, req *MemberRequest, got *memberResult) {
	var parcels []kv.Parcel
	var indexes []int
	for i, o := range req.offers {
		if r := got.readResult(i); r.Outcome == Differs && !l.coversRecord(o.Key, r.Record) { // rule majority-read
			parcels, indexes = append(parcels, kv.Parcel{Key: o.Key, Reap: r.Ticket, Record: r.Record}), append(indexes, i)
		}
	}
	fetchValue := func(ctx context.Context, key kv.Key, v kv.Version) ([]byte, error) {
		return l.readValue(ctx, got.from, req.Fence, key, v)
	}
	for at, err := range l.cfg.Replica.MergeParcels(ctx, req.Fence.Digest, parcels, fetchValue) {
		if err != nil {
			got.results[indexes[at]], got.failure = Result{}, "merge its record: "+err.Error()
		}
	}
}

// coversRecord lets a node whose disk is full send its records although another replica is behind.
func (l *sender) coversRecord(key kv.Key, encoded []byte) bool {
	other, decodeErr := kv.DecodeRecord(encoded)
	own, err := l.cfg.Store.Get(findSlot(l.cfg.View(), key))
	return decodeErr == nil && err == nil && own.Covers(other)
}

func (l *sender) readValue(ctx context.Context, from kv.NodeID, fence message.Fence, key kv.Key, v kv.Version) ([]byte, error) {
	return l.cfg.Members.Value(ctx, from, message.ValueRequest{
		Fence: fence, Key: key, Dot: v.Dot, Length: v.Value.Length, Checksum: v.Value.Checksum,
	})
}

// packRecord adds this node's copy to the request. It must read the copy after the other replicas have replied: a replica
// without the key may have garbage-collected a tombstone that arrived here after the offer.
func (d *delivery) packRecord(ctx context.Context, fence message.Fence, o Offer, ticket uint64) error {
	got, err := d.service.fetchInSync(message.FetchRequest{Fence: fence, Key: o.Key})
	if err != nil || got.Record.Absent() { // the record was garbage-collected, or handed off to replicas that send it themselves
		return err
	}
	r := got.Record
	ahead, _ := d.readDelays()
	if err := d.newFilter(ahead).checkRecord(o.Key, r); err != nil {
		return err
	}
	if r.Bytes() > batchBytes && !d.takesLarge {
		d.postponed = append(d.postponed, o)
		return nil
	}
	parcel := []kv.Parcel{{Key: o.Key, Reap: ticket, Record: EncodeRecord(r)}}
	values, err := d.collectValues(ctx, fence, o, r, len(parcel[0].Record))
	if err != nil {
		return err
	}
	d.request.Parcels, d.request.Values = append(d.request.Parcels, parcel...), append(d.request.Values, values...)
	d.packed, d.size = append(d.packed, o), d.size+countBytes(parcel, values)
	return nil
}

// collectValues returns the large values that fit into one request with their record, and sends the others ahead. A value also
// goes ahead if its transfer may outlast the ticket, so that the next attempt need not repeat it.
func (d *delivery) collectValues(ctx context.Context, fence message.Fence, o Offer, r kv.Record, size int) (values []Value, err error) {
	for _, v := range r.Live {
		id := valueID{o.Key, v.Dot}
		if !v.Value.External || d.staged[id] {
			delete(d.staged, id)
			continue
		}
		value := Value{Key: o.Key, Dot: v.Dot}
		if value.Data, err = d.readValue(ctx, d.cfg.Self, fence, o.Key, v); err != nil {
			return nil, err
		}
		pace, next := d.readPace(), size+o.Key.Size()+len(value.Data)
		isLengthy := (d.isRetry && len(value.Data) > minRequestBytes) || (pace.isSlow() && len(value.Data) > pace.requestBytes)
		if !isLengthy && next <= maxValueBytes+batchBytes { // rule stage-ahead
			values, size = append(values, value), next
			continue
		}
		if d.exchangeBatch(ctx, MethodMerge, &Request{Values: []Value{value}}, []Offer{o}); d.failed[o.Key] != nil {
			return nil, d.failed[o.Key]
		}
		d.staged[id] = true
	}
	return values, nil
}

func (d *delivery) sendPacked(ctx context.Context) {
	if len(d.packed) == 0 {
		return
	}
	results, hasReplied := d.exchangeInParts(ctx, MethodMerge, &d.request, d.packed)
	for i, r := range results {
		if r.Outcome != Held && hasReplied {
			d.again = append(d.again, d.packed[i])
		}
	}
	d.request, d.packed, d.size = Request{}, nil, 0
}
