// Package fileio wraps the system calls with which the storage engine controls how files reach the disk and
// the page cache: syncs, read-ahead, preallocation and holes.
//
// Only syncs affect durability, and they work on every platform. The other calls are optimizations for Linux.
// Elsewhere they do nothing, or report that they are unsupported.
package fileio
