// Package growthtest checks that no Redis command or HTTP data route does more work than its stated complexity allows.
// It also checks that the serial round trips of commands on a whole bucket or node grow with the pages, and not with the keys.
// It has only tests. The tables in statements_test.go state the complexities, and generate docs/reference/complexity.md.
//
// The nodes use the real storage engine, but run in virtual time. A request takes microseconds of that time, so periodic
// work does not mix with it, and a busy machine causes no timeouts or retries. To see the counts, run
//
//	go test ./node/growthtest -v -run Growth/standalone -examples ZRANK
//	SLOW=1 go test ./node/growthtest -v -run RoundTrips/values
package growthtest
