package backupcmd

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
)

// selectionFlags limit a restore to a part of the backup. They are pointers so that an empty argument, such
// as an unset shell variable, is an error and does not select everything.
type selectionFlags struct {
	Bucket   *string `xor:"bucket" placeholder:"NAME" help:"Restore only this bucket."`
	Database *uint   `xor:"bucket" placeholder:"NUMBER" help:"Restore only this Redis database."`
	Prefix   *string `xor:"keys" placeholder:"TEXT" help:"Restore only the keys with this prefix. Needs --bucket or --database."`
	Key      *string `xor:"keys" placeholder:"NAME" help:"Restore only this key. Needs --bucket or --database."`
}

// resolveSelection returns the part of the backup that the flags select, and fails if that part is empty.
func (f selectionFlags) resolveSelection(ctx context.Context, v *repository.Repository, m *backup.Manifest) (s repository.Selection, err error) {
	for _, flag := range []struct {
		name      string
		value, to *string
	}{{"bucket", f.Bucket, &s.Bucket}, {"prefix", f.Prefix, &s.Prefix}, {"key", f.Key, &s.Name}} {
		if flag.value == nil {
			continue
		}
		if *flag.to = *flag.value; *flag.to == "" {
			return s, base.Usagef("--%s is empty: give it a value, or leave it out", flag.name)
		}
	}
	if f.Database != nil {
		if s.Bucket = findDatabaseBucket(m, *f.Database); s.Bucket == "" {
			return s, base.WithExitCode(base.ExitNotFound, fmt.Errorf("backup %s does not contain Redis database %d: "+
				"choose another backup with --at, or use --bucket if the nodes run with --redis-buckets", m.ID, *f.Database))
		}
	}
	if s == (repository.Selection{}) {
		return s, nil
	}
	if s.Bucket == "" {
		return s, base.Usagef("--prefix and --key select keys of one bucket: add --bucket or --database")
	}
	found, err := v.Contains(ctx, m, s)
	if err == nil && !found {
		err = base.WithExitCode(base.ExitNotFound, fmt.Errorf("backup %s has no matching keys in bucket %q: "+
			"check the names, or choose another backup with --at", m.ID, s.Bucket))
	}
	return s, err
}

// findDatabaseBucket returns the bucket that a Redis database used when the backup was made, or "" if it had
// none. The name depends on the release that created the bucket. Like the nodes, it prefers the oldest name.
func findDatabaseBucket(m *backup.Manifest, database uint) string {
	const firstSingleGroup = 8
	suffixes := []string{"", kv.GroupTag, kv.GroupSlot}
	if database >= firstSingleGroup {
		suffixes = []string{"", kv.GroupAll}
	}
	for _, suffix := range suffixes {
		if name := fmt.Sprintf("redis-%d%s", database, suffix); len(selectProperties(m.Buckets, name)) > 0 {
			return name
		}
	}
	return ""
}

// selectProperties returns the saved properties of the named bucket, or of all buckets if the name is empty.
func selectProperties(saved []json.RawMessage, bucket string) []json.RawMessage {
	return slices.DeleteFunc(slices.Clone(saved), func(p json.RawMessage) bool { return bucket != "" && parseBucketName(p) != bucket })
}

// parseBucketName returns the name in a bucket's saved properties, or "" if they are malformed.
func parseBucketName(properties json.RawMessage) string {
	var b struct {
		Bucket string `json:"bucket"`
	}
	_ = json.Unmarshal(properties, &b)
	return b.Bucket
}
