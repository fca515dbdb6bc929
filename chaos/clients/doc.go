// Package clients checks the modes of the Redis port with real client libraries and real processes. Its tests download
// packages and take minutes, so they have the build tag clients. See README.md.
package clients
