package peers

import (
	"context"
	"errors"
	"fmt"
	"net"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
)

// connectCassandra returns a session of Apache's Go driver, or an error unless each node can reach all others.
//
// The driver keeps its defaults, except that it repeats a failed request at the other nodes, which favors Cassandra.
func connectCassandra(ctx context.Context, at Location) (*gocql.Session, error) {
	config := gocql.NewCluster(at.listAddresses(CassandraNodes)...)
	config.DefaultIdempotence, config.RetryPolicy = true, &gocql.SimpleRetryPolicy{NumRetries: CassandraNodes - 1}
	// The driver tells nodes apart by their IP address, but these share one. Each therefore gets an alias, which is never dialed.
	// A node's up and down events carry the shared address, so the driver must go by its own connections instead.
	config.AddressTranslator = gocql.AddressTranslatorFunc(func(_ net.IP, port int) (net.IP, int) {
		return net.IPv4(127, 1, byte(port>>8), byte(port)), port
	})
	config.Dialer, config.Events.DisableNodeStatusEvents = loopbackDialer{}, true
	session, err := config.CreateSession()
	if err != nil {
		return nil, err
	}
	if err := probeCassandra(ctx, session); err != nil {
		session.Close()
		return nil, err
	}
	return session, nil
}

// loopbackDialer connects to 127.0.0.1, whichever host it is given.
type loopbackDialer struct{}

func (loopbackDialer) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	return (&net.Dialer{Timeout: callTimeout}).DialContext(ctx, network, net.JoinHostPort(loopback, port))
}

// probeCassandra returns nil if the session is connected to every node, and each node can reach all others.
func probeCassandra(ctx context.Context, session *gocql.Session) error {
	hosts := session.GetHosts()
	if len(hosts) != CassandraNodes {
		return fmt.Errorf("the driver knows only %d of Cassandra's nodes", len(hosts))
	}
	// This built-in keyspace has three replicas too, so a read at the consistency level ALL needs every node.
	const probe = "SELECT status FROM system_distributed.view_build_status WHERE keyspace_name = 'k' AND view_name = 'v'"
	for _, host := range hosts {
		if err := session.Query(probe).Consistency(gocql.All).SetHostID(host.HostID()).ExecContext(ctx); err != nil {
			return err
		}
	}
	return nil
}

// createTable creates a table unless it exists, and returns a connection to it. The table has the default options, including
// speculative retry, but is not compressed, because the values are random bytes.
func createTable(ctx context.Context, session *gocql.Session, name string) (driverConn, error) {
	name = "bench." + name
	for _, statement := range []string{
		"CREATE KEYSPACE IF NOT EXISTS bench WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': 3}",
		"CREATE TABLE IF NOT EXISTS " + name + " (key blob PRIMARY KEY, value blob) WITH compression = {'enabled': false}",
	} {
		if err := session.Query(statement).ExecContext(ctx); err != nil {
			return driverConn{}, err
		}
	}
	read, write := "SELECT value FROM "+name+" WHERE key = ?", "INSERT INTO "+name+" (key, value) VALUES (?, ?)"
	return driverConn{
		get: func(ctx context.Context, key []byte) (bool, error) {
			err := session.Query(read, key).ScanContext(ctx, new([]byte))
			if errors.Is(err, gocql.ErrNotFound) {
				return false, nil
			}
			return err == nil, err
		},
		put: func(ctx context.Context, key, value []byte) error {
			return session.Query(write, key, value).ExecContext(ctx)
		},
	}, session.AwaitSchemaAgreement(ctx)
}
