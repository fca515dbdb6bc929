// Package admincmd implements the commands that inspect and operate a running cluster: status, doctor, whatif, console,
// cluster, repair, quarantine, secret, ca, token and access.
//
// Most of them use the nodes' admin ports. A command that changes the topology or discards data shows what it will do and asks
// first, unless --yes is given. A topology change is carried out by the cluster, so it continues if the command is interrupted.
package admincmd
