// Package redisimport copies one database of a running Redis server or cluster to a Starling cluster's Redis port, and
// verifies the copy. It sends only read commands to the source.
//
// An import scans the keys three times. The first scan copies them. The second reads each key from both
// servers and compares checksums, which also finds keys that changed in the meantime. The third looks for keys
// that only the target has. No scan remembers the keys that it has seen, so memory use does not depend on the
// number of keys.
//
// A write whose outcome is unknown is never simply resent. The importer compares the key again, and deletes and
// rewrites it if it differs. It may do so only with keys that it created itself. Before it writes a key in
// several steps, it therefore adds the key's name to a set in the target, where the next run finds it after a
// crash.
//
// An import that follows the source also subscribes to the names of changed keys (feed.go), and compares and copies
// those keys again (follow.go). It copies state and never replays commands, so every step is safe to repeat.
//
// Every import ends with a check that no replica has replaced the source (failover.go).
package redisimport
