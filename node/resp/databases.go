package resp

import (
	"context"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// This file says which buckets the databases are. Unless the operator has named them, the keys of
// databases 0 to 7 are grouped by their {tags}, and those of each database from 8 on are one group.
// Databases that were made before there were groups stay as they are.

// firstWhole is the first database whose keys are one group.
const firstWhole = 8

// database returns the bucket of a database: one that exists, or the one that is to be made.
func (s Settings) database(t bucket.Table, db int) string {
	name := s.Buckets[db]
	if e, known := t.Get(name); !s.grouped || known && !e.Deleted || s.againstHomes(name, bucket.Properties{}) != "" {
		return name
	}
	if db < firstWhole {
		return name + kv.GroupTag
	}
	return name + kv.GroupAll
}

func (s Settings) databases(t bucket.Table) []string {
	names := make([]string, len(s.Buckets))
	for db := range names {
		names[db] = s.database(t, db)
	}
	return names
}

// ready creates the bucket of the client's database if it is missing, because reads and writes follow its policy.
// A bucket's groups and homes are permanent, so a temporary failure must not create one without them.
func (c *client) ready(ctx context.Context) error {
	s := c.server
	if known, err := s.suits(c.bucket); known {
		return err
	}
	select {
	case s.making <- struct{}{}:
		defer func() { <-s.making }()
	case <-ctx.Done():
		return ctx.Err()
	}
	c.bucket = s.database(s.Properties.Table(), c.db)
	err := s.make(ctx, c.bucket)
	if hasCode(err, kv.CodeBadRequest) && kv.Grouped(c.bucket) && s.grouped {
		c.bucket = s.Buckets[c.db] // the cluster's default w rules out homes, and groups need them
		err = s.make(ctx, c.bucket)
	}
	return err
}

// make makes a bucket unless it is there. Groups of keys need homes.
func (s *Server) make(ctx context.Context, name string) error {
	if known, err := s.suits(name); known {
		return err
	}
	made := bucket.Change{Policy: bucket.LWW, Home: kv.Grouped(name) || s.againstHomes(name, bucket.Properties{}) == ""}
	_, err := s.Properties.Put(ctx, name, made)
	if hasCode(err, kv.CodeBadRequest) && made.Home && !kv.Grouped(name) { // the cluster's default w rules out homes
		made.Home = false
		_, err = s.Properties.Put(ctx, name, made)
	}
	return err
}
