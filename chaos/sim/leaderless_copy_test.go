package sim

import (
	"context"
	"fmt"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// interruptedStore lets a test act after each query of a key writer.
type interruptedStore struct {
	wholekey.Store

	afterQuery func(coordinator.Query) error
}

func (s interruptedStore) Query(ctx context.Context, q coordinator.Query) (coordinator.QueryResult, error) {
	got, err := s.Store.Query(ctx, q)
	if err == nil {
		err = s.afterQuery(q)
	}
	return got, err
}

// In a bucket without homes, a client creates a key after a copy has found it missing. The client's value must stay.
func TestCopyKeepsNewKeyWithoutHomes(t *testing.T) {
	for _, source := range []kv.Item{{}, hashField(0)} {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			from := wholekey.Source{Bucket: s.subject.Bucket, Name: "source"}
			s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) error {
				if _, err := c.Mutate(ctx, coordinator.Mutation{Key: from.Key(), Ops: []kv.Op{{Verb: kv.VerbSet, Item: source}}}); err != nil {
					return err
				}
				w := s.replicas[0].process.KeyWriter()
				w.Store = interruptedStore{w.Store, func(q coordinator.Query) (err error) {
					if q.Key == s.subject {
						_, err = c.Put(ctx, coordinator.Put{Key: s.subject, Value: []byte("client")})
					}
					return err
				}}
				_, err := w.Copy(ctx, from, wholekey.Target{Key: s.subject}, wholekey.CopyIfMissing)
				return err
			}))
			s.wait(stepGap)
			s.expectValues("client")
		})
	}
}

// In a bucket without homes, a client changes the first and the last field of a hash while a copy is between two pages.
func TestCopyReadsOneVersionWithoutHomes(t *testing.T) {
	field := func(i int) kv.Item { return kv.Item{Kind: kv.ItemHash, Name: fmt.Sprintf("%05d", i)} }
	ends := []kv.Item{field(0), field(coordinator.MaxRange)}
	playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
		from := wholekey.Source{Bucket: s.subject.Bucket, Name: "source"}
		s.must(s.callCoordinator(s.replicas[0], func(ctx context.Context, c *coordinator.Coordinator) error {
			w := s.replicas[0].process.KeyWriter()
			var hash wholekey.Contents
			for i := range coordinator.MaxRange + 1 {
				hash.Items = append(hash.Items, kv.Op{Verb: kv.VerbSet, Item: field(i), Value: []byte("old")})
			}
			if err := w.Replace(ctx, wholekey.Target{Key: from.Key(), AllowsParts: true}, hash); err != nil {
				return err
			}
			change := []kv.Op{{Verb: kv.VerbSet, Item: ends[0], Value: []byte("new")}, {Verb: kv.VerbSet, Item: ends[1], Value: []byte("new")}}
			w.Store = interruptedStore{w.Store, func(q coordinator.Query) (err error) {
				if len(q.Ranges) > 0 && change != nil {
					_, err = c.Mutate(ctx, coordinator.Mutation{Key: from.Key(), Ops: change})
					change = nil
				}
				return err
			}}
			if _, err := w.Copy(ctx, from, wholekey.Target{Key: s.subject, AllowsParts: true}, wholekey.CopyIfMissing); err != nil {
				return err
			}
			got, err := c.Query(ctx, coordinator.Query{Key: s.subject, Items: ends})
			if err == nil && (got.Own.Exists || string(got.Items[0].Data) != "new" || string(got.Items[1].Data) != "new") {
				t.Errorf("the copy has the value %+v and the fields %+v", got.Own, got.Items)
			}
			return err
		}))
	})
}
