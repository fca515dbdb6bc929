// Package quarantine keeps what the disk of a node held when it was set back to
// an earlier state, until it is known what of that still counts.
//
// Since that earlier state, values may have been deleted, and the deletes been
// reaped everywhere else: served or sent, they would come back. But the disk may
// also hold the only copy of something. So its records are put away, neither
// served nor discarded. Once the node has merged what all other owners hold, each
// record is judged: it goes, it is merged again, or it stays for a person to
// restore or discard.
package quarantine
