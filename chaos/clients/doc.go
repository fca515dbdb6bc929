// Package clients checks the modes of the Redis port with real client libraries and real processes. Its tests download
// packages and take minutes, so they have the build tag clients, and CI does not run them. See README.md.
package clients
