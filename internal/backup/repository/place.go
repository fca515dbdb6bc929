// Package repository stores backups in a directory or an S3 object store, compressed and optionally
// encrypted. It creates, verifies, restores and prunes them. Package backup defines the format.
//
// Packs, indexes and manifests are named by their SHA-256, and are checked against it when they are read. A
// manifest is written after all files that it refers to, and removed before them, so an interrupted command
// never leaves a listed backup incomplete.
package repository

import (
	"context"
	"errors"
	"time"
)

// Backend stores the files of a repository under slash-separated names. Its methods are safe for concurrent
// use.
type Place interface {
	// Put stores a file atomically and durably.
	Put(ctx context.Context, name string, data []byte) error
	// Get returns the contents of a file, or an error that wraps [ErrNoFile] if it does not exist.
	Get(ctx context.Context, name string) ([]byte, error)
	// List returns the files whose names begin with prefix, sorted by name.
	List(ctx context.Context, prefix string) ([]File, error)
	// Remove removes a file. It is not an error if the file does not exist.
	Remove(ctx context.Context, name string) error
	// RemovePartial removes the leftovers of writes that were interrupted before the given time.
	Tidy(before time.Time) error
	// String returns the location, for messages.
	String() string
}

// File describes a file in a [Backend].
type File struct {
	Name string
	Size int64
	Time time.Time // when the file was stored
}

// ErrNoFile means that a file does not exist.
var ErrNoFile = errors.New("there is no such file")
