package main

import "fmt"

// inputRows send invalid input to servers that the tests start themselves.
var inputRows = []row{
	{
		number:   24,
		scenario: "slow headers, bodies and readers on 2,000 connections",
		promise:  "resident memory grows by at most 64 MB; p99 of other clients at most doubles",
		short:    promiseTest("SlowClients", 2000),
	},
	{
		number:   25,
		scenario: "malformed and ambiguous HTTP requests",
		promise:  "60 cases, each rejected or disconnected, with no extra response",
		short:    goTest("./node/api", "TestSmuggling"),
	},
	{
		number:     26,
		scenario:   "hostile keys: `..`, `//`, `%2f`, NUL, not UTF-8",
		promise:    "a million keys round-trip: no collision, no other route reached",
		short:      hostileTargets + promiseTest("HostileKeys", 50000),
		full:       hostileTargets + promiseTest("HostileKeys", 1000000),
		fullFactor: 20,
	},
	{
		number:   27,
		scenario: "oversized batches, contexts and compressed input",
		promise:  "memory at most twice the stated limit; 4xx within 50 ms",
		short:    promiseTest("Oversized", 3),
	},
	{
		number:     28,
		scenario:   "wrong secret, foreign certificate, replayed and random frames",
		promise:    "none accepted; 10 million fuzzed inputs for each parser without a panic",
		short:      untrustedInputCommands(200, 2, "-each=2000x"),
		full:       untrustedInputCommands(2000, 100, "-each=60s -goal=10000000"),
		fullFactor: 25,
	},
	{
		number:   29,
		scenario: "every route with every role",
		promise:  "covered by a generated test; admin routes are unreachable on the client port",
		short:    goTest("./node/api", "TestAccess|TestEveryRouteOnEveryPort|TestNoOtherPath"),
	},
}

var hostileTargets = goTestMatching("./node/api", "HostileKeys") + " && "

// untrustedInputCommands returns a command that sends invalid input to the peer and gossip ports, then to the
// Redis commands, and then fuzzes every parser.
func untrustedInputCommands(messages, rounds int, fuzz string) string {
	return fmt.Sprintf("%s && %s && %s -hostile.rounds=%d && go run ./chaos/fuzz %s",
		goTestMatching("./node/transport", "Handshake|Replayed|Middle|Downgrade|Frames"),
		promiseTest("UntrustedPeers", messages), goTest("./node/resp/resptest", "TestHostileArguments"), rounds, fuzz)
}
