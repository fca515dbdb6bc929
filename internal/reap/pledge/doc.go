// Package pledge decides which members a round of garbage collection may leave out.
//
// A round must reach every copy of a record, and any member may hold one as a fallback node or a former replica. A
// [Pledge] is a member's durable statement that, in some partitions of some buckets, it stores no copy and accepts none.
// Rounds for those records leave the member out, so they succeed while it is down.
//
// Two invariants make that safe:
//
//   - A member refuses records before it publishes a pledge that excludes them, and until [FindReleased] shows that no round
//     can rely on that pledge anymore.
//   - A member that accepts a bucket's records in a partition knows the number of every completed round for them.
//
// Safety does not depend on bucket properties or on who owns a key. They only determine what is worth pledging. The
// package is pure. Package core runs the protocol, and ../DESIGN.md has the full argument.
package pledge
