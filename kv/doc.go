// Package kv defines Starling's data model: keys, node ids, write ids, records with their merge rules and
// encodings, and the errors that clients receive. Programs that use package client need only [Key], [Error],
// [Code], [Outcome], [WriteID] and [Number]. The rest serves the nodes.
//
// A [Record] is the state that a replica stores for one key. It holds a version vector and the siblings,
// which are the concurrent versions that no later write has replaced. Each sibling is identified by a dot,
// the pair of an actor and a counter (see package vclock). A member of a set, hash or sorted set is an [Item]
// and has a record of its own. [Record.View] decides what a client sees in a record.
//
// Besides values and tombstones, a record can hold:
//
//   - counters, which sum up the increments made at all replicas ([Record.Add]);
//   - receipts, which make the retries of an increment count once ([Record.Receive], [Record.Honour], [ListRetriedIncrements]);
//   - the expiry of a key and all its items, which exported names call its "end" ([Record.Expire],
//     [Record.Over]);
//   - the state of the key's home, the replica that orders writes in a linearizable bucket ([Home]).
//
// The package maintains these invariants:
//
//   - Records are immutable. Operations return new records, which may share storage with their operands.
//   - [Record.Merge] is commutative and idempotent, and replicas that keep merging converge. It empties no key
//     that nobody has deleted. DESIGN.md has the exact law, and the rules for retries and overwrites.
//   - Equal records have equal encodings, and decoders accept only that canonical encoding.
//   - All attempts under one [WriteID] count as one write.
//
// The package starts no goroutines and does no I/O. The caller supplies time and randomness.
package kv
