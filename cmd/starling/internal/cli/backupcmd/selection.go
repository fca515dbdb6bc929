package backupcmd

import (
	"context"
	"fmt"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// selectionFlags limit a restore to a part of the backup. They are nil unless given, so that an empty argument,
// such as an unset shell variable, is an error and does not select everything.
type selectionFlags struct {
	Bucket   *string      `xor:"bucket" placeholder:"NAME" help:"Restore only this bucket."`
	Database *uint        `xor:"bucket" placeholder:"NUMBER" help:"Restore only this Redis database."`
	Prefix   base.RawText `xor:"keys" placeholder:"TEXT" help:"Restore only the keys with this prefix. Needs --bucket or --database."`
	Key      base.RawText `xor:"keys" placeholder:"NAME" help:"Restore only this key. Needs --bucket or --database."`
	Into     *string      `placeholder:"BUCKET" help:"Restore the selected keys into this bucket. Needs --bucket or --database."`
}

// textOf returns the exact bytes of a flag as a string, or nil if the flag was not given.
func textOf(flag base.RawText) *string {
	if flag == nil {
		return nil
	}
	return new(string(flag))
}

// parseSelection validates the flags, and returns the selection without the bucket of --database.
func (f selectionFlags) parseSelection() (s repository.Selection, err error) {
	var into string
	for _, flag := range []struct {
		name      string
		value, to *string
	}{
		{"bucket", f.Bucket, &s.Bucket}, {"prefix", textOf(f.Prefix), &s.Prefix}, {"key", textOf(f.Key), &s.Name}, {"into", f.Into, &into},
	} {
		if flag.value == nil {
			continue
		}
		if *flag.to = *flag.value; *flag.to == "" {
			return s, base.Usagef("--%s is empty: give it a value, or leave it out", flag.name)
		}
		if f.Bucket == nil && f.Database == nil {
			return s, base.Usagef("--%s applies to the keys of one bucket: add --bucket or --database", flag.name)
		}
	}
	if err := (kv.Key{Bucket: into, Name: "-"}).Validate(); into != "" && err != nil {
		return s, base.Usagef("--into: %w", err)
	}
	return s, nil
}

// resolveSelection returns the part of the backup that the flags select, and fails if that part is empty.
func (f selectionFlags) resolveSelection(ctx context.Context, v *repository.Repository, m *backup.Manifest) (repository.Selection, error) {
	s, err := f.parseSelection()
	if err != nil || f.Bucket == nil && f.Database == nil {
		return s, err
	}
	if f.Database != nil {
		saved := parseBuckets(m.Buckets)
		if s.Bucket = bucket.RedisBucket(int(*f.Database), saved.has); !saved.has(s.Bucket) {
			return s, base.WithExitCode(base.ExitNotFound, fmt.Errorf("backup %s does not contain Redis database %d: "+
				"choose another backup with --at, or use --bucket if the nodes run with --redis-buckets", m.ID, *f.Database))
		}
	}
	found, err := v.Contains(ctx, m, s)
	if err == nil && !found {
		err = checkComplete(ctx, v, m, s)
	}
	if err == nil && !found {
		err = base.WithExitCode(base.ExitNotFound, fmt.Errorf("backup %s has no matching keys in bucket %q: "+
			"check the names, or choose another backup with --at", m.ID, s.Bucket))
	}
	return s, err
}

// findSelectedBucket returns the name that the bucket in --bucket or --database has in a backup.
func (f selectionFlags) findSelectedBucket(m *backup.Manifest) string {
	if f.Bucket != nil {
		return *f.Bucket
	}
	return bucket.RedisBucket(int(*f.Database), parseBuckets(m.Buckets).has)
}
