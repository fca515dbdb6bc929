package repository

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
)

// Options say how an object store is reached.
type Options struct {
	// Getenv returns the variables that the tools of object stores know.
	Getenv func(string) string
	// Addressing says how a request names the bucket: path, in its path, or virtual, in the
	// name of the host. Else that depends on the store.
	Addressing string
	// Waits is called with what a call to the store waits for, perhaps by several
	// goroutines.
	Waits func(what string)

	dial dialer // nil: by TCP
}

// Open returns the place of a name: a directory, or s3://bucket/prefix.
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
