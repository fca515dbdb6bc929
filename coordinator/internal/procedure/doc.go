// Package procedure defines the transaction through which a procedure, such as a Redis script, reads and writes its key.
//
// A [Txn] is the same in every bucket. Its [Backend] keeps other writers away and stores the changes. Package home
// has the backend for linearizable buckets, and package lease the one for all others.
package procedure
