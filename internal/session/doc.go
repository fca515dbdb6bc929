// Package session lets a replica prove that it may serve a session's read without asking other replicas.
//
// A session token is one timestamp. It means that everything the session has seen was on a majority of its replicas by
// that time. While sessions read with a small r, each replica runs this round with each of its peers:
//
//  1. It requests the peer's [Mark]: the peer's clock, and the sequence number of its latest change.
//  2. It merges everything that the peer has.
//  3. It sends the peer a [Report] with that sequence number and its own clock, and keeps the mark.
//
// A replica is caught up for a token if it forms a majority with the peers whose marks are later than the token. That
// majority overlaps every majority that has stored something the session has seen. A record is settled if the replica
// forms a majority with the peers that have reported merging it. One replica's reply is enough if both hold. If the
// record shows an expiry that has passed, the replica must be caught up for that time too, or it may lack an extension.
//
// Skewed clocks only cause more quorum reads. Safety needs one invariant: a node never acknowledges anything with a time
// earlier than a mark of its own that a peer may still use. A mark therefore expires after [MarkLifetime], and until then:
//
//   - [Tracker.ReadClock] does not fall below the mark, even if the hybrid clock is set back.
//   - A restarted node, which has forgotten its marks, serves no session unless all members know of the restart.
//   - Rebalancing does not pass over an absent or removed member, which might use a mark of a former replica.
//
// In a linearizable bucket, a token covers only the home's clock, so a replica that has not learned of the homes must not
// serve it. Homes therefore serve nothing until every member has stored the change. A bucket that is reserved for Redis
// skips that wait, so sessions always read it from a quorum.
//
// Release 0.8 skips the wait in every bucket. Beside its nodes, three rules suffice if the clocks agree to within a minute:
//
//   - Before a home serves a bucket, it tells a majority of the homes, and advances its clock to theirs.
//   - Those replicas issue no more marks to a node with other bucket properties: see [Node.Digest].
//   - They refuse that node's quorum reads, which it then repeats at the home.
//
// Marks and reports are kept in memory. They are valid only for one epoch: see [Node.Epoch].
package session
