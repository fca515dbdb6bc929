// Package peers runs Cassandra, etcd, Redis and NATS on this machine for comparison with Starling. It sends the load through each
// store's usual Go client. All callers share one client, as the goroutines of an application do.
package peers
