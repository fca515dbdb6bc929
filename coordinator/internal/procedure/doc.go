// Package procedure defines the transaction through which a procedure, such as a Redis script, reads and writes its key.
//
// The [Backend] of a [Txn] keeps other writers away and stores the changes. Package home implements it.
package procedure
