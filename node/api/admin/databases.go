package admin

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// Databases knows which buckets the node's Redis port uses, and with which properties it creates them.
type Databases interface {
	// IsNewDatabase reports whether a bucket does not exist, and would serve as a database once it is created.
	IsNewDatabase(t bucket.Table, name string) bool
	// AddDefaults fills in the properties that a request to create such a bucket leaves out.
	AddDefaults(name string, c bucket.Change) bucket.Change
}

// emptinessTimeout limits the search for keys in a new database's bucket. Together with bucketTimeout, it stays below the
// time for which clients wait.
const emptinessTimeout = 4 * time.Second

func (s *Service) isNewDatabase(name string) bool {
	return s.Databases != nil && s.Databases.IsNewDatabase(s.Buckets.Table(), name)
}

// addDatabaseDefaults completes the change c, which was parsed from the request "in", if it creates the bucket of a Redis database.
func (s *Service) addDatabaseDefaults(x *httpd.Exchange, name string, in *schema.Bucket, c bucket.Change) bucket.Change {
	// A body with a modification time is a whole response of GET, as a restore sends it, so it leaves nothing out.
	if !s.isNewDatabase(name) || !in.Modified.IsZero() {
		return c
	}
	ctx, cancel := x.WithTimeout(emptinessTimeout)
	defer cancel()
	if c.KeepPolicy && s.mayHaveKeys(ctx, name) { // last write wins would discard the siblings that HTTP clients have stored
		return c
	}
	c = s.Databases.AddDefaults(name, c)
	if in.Home != nil {
		c.Home = *in.Home
	}
	return c
}

// mayHaveKeys returns false only if it has found a bucket to be empty.
func (s *Service) mayHaveKeys(ctx context.Context, name string) bool {
	if s.needsCreation(name) {
		return false
	}
	for after := ""; ; {
		page, err := s.List(ctx, coordinator.List{Bucket: name, After: after, Limit: 1})
		if err != nil || len(page.Keys) > 0 {
			return true
		}
		if after = page.Next; after == "" {
			return false
		}
	}
}
