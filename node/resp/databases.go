package resp

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// This file says which buckets the databases are. Unless the operator has named them, the keys of
// databases 0 to 7 are grouped by their {tags}, and those of each database from 8 on are one group.
// A database keeps the bucket that an earlier release has created for it, because the name decides placement.

// firstSingleGroupDB is the first database whose keys are one group.
const firstSingleGroupDB = 8

// bucketOf returns the bucket of a database: the oldest kind that exists, or the one that is to be created.
func (s Settings) bucketOf(t bucket.Table, db int) string {
	exists := func(name string) bool {
		e, known := t.Get(name)
		return known && !e.Deleted
	}
	switch name := s.Buckets[db]; {
	case !s.grouped || exists(name) || s.obstacleToHomes(name, bucket.Properties{}) != "":
		return name
	case db >= firstSingleGroupDB:
		return name + kv.GroupAll
	case exists(name + kv.GroupTag):
		return name + kv.GroupTag
	default:
		return name + kv.GroupSlot
	}
}

func (s Settings) allBuckets(t bucket.Table) []string {
	names := make([]string, len(s.Buckets))
	for db := range names {
		names[db] = s.bucketOf(t, db)
	}
	return names
}

// ensureDatabase creates the bucket of the client's database if it is missing, because reads and writes follow its policy.
// A bucket's groups and homes are permanent, so a temporary failure must not create one without them.
func (c *client) ensureDatabase(ctx context.Context) error {
	s := c.server
	if known, err := s.checkBucket(c.bucket); known {
		return err
	}
	select {
	case s.creating <- struct{}{}:
		defer func() { <-s.creating }()
	case <-ctx.Done():
		return ctx.Err()
	}
	c.bucket = s.bucketOf(s.Properties.Table(), c.db)
	var err error
	if s.grouped && kv.HasSlots(c.bucket) {
		err = c.createTaggedBucket(ctx)
	} else {
		err = s.ensureBucket(ctx, c.bucket)
	}
	if HasCode(err, kv.CodeBadRequest) && kv.Grouped(c.bucket) && s.grouped {
		c.bucket = s.Buckets[c.db] // the cluster's default w rules out homes, and groups need them
		err = s.ensureBucket(ctx, c.bucket)
	}
	return err
}

// createTaggedBucket creates the bucket of a database whose keys are grouped by tags. While a member runs release 0.3, it
// creates the bucket that such a member would. Another node may have created either one without this node's knowledge.
func (c *client) createTaggedBucket(ctx context.Context) error {
	s := c.server
	if known, err := s.checkBucket(c.bucket); known {
		return err
	}
	slots, tags := c.bucket, s.Buckets[c.db]+kv.GroupTag
	_, err := s.Properties.Put(ctx, slots, bucket.Change{Policy: bucket.LWW, Home: true, Unless: tags})
	if errors.Is(err, bucket.ErrOldMember) {
		_, err = s.Properties.Put(ctx, tags, bucket.Change{Policy: bucket.LWW, Home: true, Unless: slots})
	}
	c.bucket = s.bucketOf(s.Properties.Table(), c.db)
	return err
}

// ensureBucket makes a bucket unless it is there. Groups of keys need homes.
func (s *Server) ensureBucket(ctx context.Context, name string) error {
	if known, err := s.checkBucket(name); known {
		return err
	}
	made := bucket.Change{Policy: bucket.LWW, Home: kv.Grouped(name) || s.obstacleToHomes(name, bucket.Properties{}) == ""}
	_, err := s.Properties.Put(ctx, name, made)
	if HasCode(err, kv.CodeBadRequest) && made.Home && !kv.Grouped(name) { // the cluster's default w rules out homes
		made.Home = false
		_, err = s.Properties.Put(ctx, name, made)
	}
	return err
}
