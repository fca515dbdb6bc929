// Package repository keeps backups: in a directory or in an object store, compressed, and
// encrypted if there is a key. It makes, checks, restores and prunes them; what is to be
// done, package backup decides.
package repository

import (
	"context"
	"errors"
	"time"
)

// Place is where the files of backups are. Names have slashes. Its methods are safe for
// concurrent use.
type Place interface {
	// Put stores a file whole or not at all, durably.
	Put(ctx context.Context, name string, data []byte) error
	// Get returns a file. The error matches [ErrNoFile] if there is none.
	Get(ctx context.Context, name string) ([]byte, error)
	// List returns the files whose names begin with prefix, by name.
	List(ctx context.Context, prefix string) ([]File, error)
	// Remove removes a file. That there is none is no error.
	Remove(ctx context.Context, name string) error
	// Tidy removes what writes have left that were interrupted before a time.
	Tidy(before time.Time) error
	// String names the place to people.
	String() string
}

// File is one file of a place.
type File struct {
	Name string
	Size int64
	Time time.Time // when it was stored
}

// ErrNoFile says that there is no file of a name.
var ErrNoFile = errors.New("there is no such file")
