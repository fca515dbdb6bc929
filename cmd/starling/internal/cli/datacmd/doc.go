// Package datacmd implements the commands that read and write data: put, get, delete, list, watch, expire, counter, set,
// hash, zset, bucket, import and verify.
//
// The commands use the public Go client, and so behave like any other application. Values go to standard output byte for byte.
// Names are escaped so that they are safe on a terminal. Warnings and progress go to standard error.
package datacmd
