package collections

import (
	"context"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Store is the coordinator as the HTTP API uses it. In a linearizable bucket, it turns the requests that the
// coordinator would serve with several reads or writes into one step at the key's home.
type Store struct {
	coordinator.Sampler
}

// Query reads pages of a key's collections from one committed version. Entries that were read at the home have no
// metadata.
func (c Store) Query(ctx context.Context, q coordinator.Query) (got coordinator.QueryResult, err error) {
	if len(q.Ranges) == 0 { // this takes a single read
		return c.Sampler.Query(ctx, q)
	}
	err = c.readSnapshot(ctx, q.Options, q.Key, message.ItemQuery{Ranges: q.Ranges}, func(o coordinator.Options) (err error) {
		q.Options = o
		got, err = c.Sampler.Query(ctx, q)
		return err
	}, func(rd *wire.Reader) { got = readPages(rd) })
	return got, err
}

// ByScore reads a page of a sorted set from one committed version.
func (c Store) ByScore(ctx context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error) {
	err = c.readSnapshot(ctx, q.Options, q.Key, message.ItemQuery{Scores: &q.Scores}, func(o coordinator.Options) (err error) {
		q.Options = o
		found, more, err = c.Sampler.ByScore(ctx, q)
		return err
	}, func(rd *wire.Reader) { found, more = readMembers(rd), rd.Bool() })
	return found, more, err
}

// Count counts the items of one committed version of a collection.
func (c Store) Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (n uint64, err error) {
	err = c.readSnapshot(ctx, o, key, message.ItemQuery{Counts: []kv.ItemKind{kind}}, func(o coordinator.Options) (err error) {
		n, err = c.Sampler.Count(ctx, o, key, kind)
		return err
	}, func(rd *wire.Reader) { n = rd.Uvarint() })
	return n, err
}

// readSnapshot calls readQuorum. If the key changes between its reads, readSnapshot sends the equivalent query to the
// key's home, and passes the reply to decode.
func (c Store) readSnapshot(
	ctx context.Context, o coordinator.Options, key kv.Key, query message.ItemQuery,
	readQuorum func(coordinator.Options) error, decode func(*wire.Reader),
) error {
	checked := o
	checked.Snapshot = new(coordinator.Snapshot)
	if err := readQuorum(checked); !message.IsChanged(err) {
		return err
	}
	if !c.hasHomes(key) { // a large value was replaced while it was fetched
		return readQuorum(o)
	}
	p := coordinator.Procedure{Options: coordinator.Options{Timeout: o.Timeout}, Key: key}
	rd, err := c.runAtHome(ctx, p, procItems, message.FetchRequest{Key: key, ItemQuery: &query}.Append(nil))
	if err != nil {
		return message.WithoutOutcome(err)
	}
	decode(rd)
	return rd.Close()
}

func (c Store) hasHomes(key kv.Key) bool {
	b, err := c.BucketOf(key)
	return err == nil && b.HasHomes
}

// Clear is an atomic [coordinator.Coordinator.Clear]. If it removes only the key's value, that must be a number.
//
// It refuses to remove a large collection if the key's other data cannot be written again in the same step.
func (c Store) Clear(ctx context.Context, m coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error) {
	if c.hasHomes(m.Key) {
		return c.clearAtHome(ctx, m, kinds)
	}
	return c.Coordinator.Clear(ctx, m, kinds...)
}

func (c Store) clearAtHome(ctx context.Context, m coordinator.Mutation, kinds []kv.ItemKind) (int, error) {
	put, b, err := c.Admit(m.ToPut())
	if err == nil {
		err = put.CheckHome(&b, c.Defaults().N)
	}
	if err != nil {
		return 0, err
	}
	p, hasID := coordinator.Procedure{Options: m.Options, Key: m.Key}, !m.WriteID.IsZero()
	request := wire.AppendBool(nil, hasID)
	for _, kind := range kinds {
		request = append(request, byte(kind))
	}
	p.ID, p.FirstAttempt = m.WriteID, m.FirstAttempt
	rd, err := c.runAtHome(ctx, p, procClearKinds, request)
	if err != nil {
		return 0, err
	}
	return int(rd.Uvarint()), nil
}

// runAtHome sends procItems or procClearKinds, and returns a reader of the result.
func (c Store) runAtHome(ctx context.Context, p coordinator.Procedure, name string, request []byte) (*wire.Reader, error) {
	p.Body = encodeRequest(name, request)
	reply, err := c.Run(ctx, p)
	switch {
	case err != nil:
		return nil, err
	case len(reply) == 0 || (reply[0] != replyDone && reply[0] != replyRefused):
		// A node of release 0.8 has completed an earlier attempt in several steps, and stored this reply.
		return wire.NewReader(nil), nil
	}
	rd := wire.NewReader(trimAcks(reply))
	if rd.Byte() == replyRefused {
		return nil, &kv.Error{Code: kv.Code(rd.String(len(reply))), Outcome: kv.NotApplied, Message: string(rd.Rest())}
	}
	return rd, nil
}
