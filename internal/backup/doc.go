// Package backup is what a backup of a cluster is made of, and the decisions about it:
// which records changed since the last one, what of the old packs is worn out, and what
// it all says when it is read again. It touches no disk; package vault does.
//
// A backup keeps each record as a line of JSON, followed by the bytes of its values, in
// packs compressed by zstd. An index says in which pack each record of some partitions
// is; a manifest names the indexes. Packs and indexes are named by their SHA-256 and
// never change, so that the next backup refers to whatever is still right.
package backup
