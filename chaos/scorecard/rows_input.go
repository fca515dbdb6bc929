package main

import "fmt"

// inputRows send bad input to servers that the tests start themselves.
var inputRows = []row{
	{
		number:  24,
		trial:   "slow headers, bodies and readers on 2,000 connections",
		promise: "resident memory grows by at most 64 MB; p99 of other clients at most doubles",
		short:   promiseTest("SlowClients", 2000),
	},
	{
		number:  25,
		trial:   "malformed and ambiguous HTTP requests",
		promise: "60 cases, each refused or closed, no extra answer",
		short:   goTest("./node/api", "TestSmuggling"),
	},
	{
		number:  26,
		trial:   "hostile keys: `..`, `//`, `%2f`, NUL, not UTF-8",
		promise: "a million keys round-trip: no collision, no other route reached",
		short:   hostileTargets + promiseTest("HostileKeys", 50000),
		full:    hostileTargets + promiseTest("HostileKeys", 1000000),
		times:   20,
	},
	{
		number:  27,
		trial:   "oversized batches, contexts and compressed input",
		promise: "memory at most twice the stated limit; 4xx within 50 ms",
		short:   promiseTest("Oversized", 3),
	},
	{
		number:  28,
		trial:   "wrong secret, foreign certificate, repeated and garbage frames",
		promise: "none accepted; 10 million fuzzed inputs for each parser without a panic",
		short:   strangers(200, 2, "-each=2000x"),
		full:    strangers(2000, 100, "-each=60s -goal=10000000"),
		times:   25,
	},
	{
		number:  29,
		trial:   "every route with every role",
		promise: "covered by a generated test; routes of operators out of reach on the data port",
		short:   goTest("./node/api", "TestAccess|TestEveryRouteOnEveryPort|TestNoOtherPath"),
	},
}

var hostileTargets = goTestMatching("./node/api", "HostileKeys") + " && "

// strangers tries the nodes' own ports, then the arguments of Redis commands, then every parser.
func strangers(messages, rounds int, fuzz string) string {
	return fmt.Sprintf("%s && %s && %s -hostile.rounds=%d && go run ./chaos/fuzz %s",
		goTestMatching("./node/transport", "Handshake|Replayed|Middle|Downgrade|Frames"),
		promiseTest("Strangers", messages), goTest("./node/resp/resptest", "TestHostileArguments"), rounds, fuzz)
}
