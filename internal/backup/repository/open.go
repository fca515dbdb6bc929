package repository

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
)

// Options configures access to an object store.
type Options struct {
	// Getenv looks up the standard AWS environment variables.
	Getenv func(string) string
	// Addressing selects how a request names the bucket: "path" puts it in the URL path, and "virtual" in the
	// host name. With any other value, the choice depends on the store.
	Addressing string
	// OnWait receives a progress message when a request is slow or is retried. It may be called concurrently.
	Waits func(what string)

	dial dialer // set by tests; nil dials TCP
}

// Open returns the backend for a directory or for s3://bucket/prefix.
func Open(name string, o Options) (Place, error) {
	switch {
	case name == "":
		return nil, errors.New("name a directory, or s3://BUCKET/PREFIX")
	case strings.HasPrefix(name, "s3://"):
		return openBucket(name, o)
	case strings.Contains(name, "://"):
		return nil, errors.New(name + ": backups are kept in a directory or at s3://BUCKET/PREFIX")
	}
	path, err := filepath.Abs(name)
	if info, missing := os.Stat(path); missing == nil && !info.IsDir() {
		return nil, errors.New(name + " is a file: name a directory")
	}
	return Dir(path), err
}
