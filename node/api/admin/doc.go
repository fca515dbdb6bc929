// Package admin handles the HTTP requests of operators and their tools: health checks, the state of the cluster, buckets,
// access tokens, repairs, rebalancing, backups, and the web console. [Service.Routes] lists the routes and the role that
// each requires. Health checks, /cluster, buckets and tokens are also served on the data port.
//
// The package holds no cluster state. It declares the interfaces that it needs, such as [Inspector] and [Repairs], and the
// node implements them. The JSON documents that other programs decode are in package schema.
package admin
