//go:build !unix

package repository

// inheritOwner has nothing to do, because new files inherit the permissions of their directory.
func inheritOwner(string) error { return nil }
