package main

// inputRows send bad input to servers that the tests start themselves.
var inputRows = []row{
	{
		number:  24,
		trial:   "slow headers, bodies and readers on 2,000 connections",
		promise: "resident memory grows by at most 64 MB; p99 of other clients at most doubles",
	},
	{
		number:  25,
		trial:   "malformed and ambiguous HTTP requests",
		promise: "60 cases, each refused or closed, no extra answer",
	},
	{
		number:  26,
		trial:   "hostile keys: `..`, `//`, `%2f`, NUL, not UTF-8",
		promise: "a million keys round-trip: no collision, no other route reached",
	},
	{
		number:  27,
		trial:   "oversized batches, contexts and compressed input",
		promise: "memory at most twice the stated limit; 4xx within 50 ms",
	},
	{
		number:  28,
		trial:   "wrong secret, foreign certificate, repeated and garbage frames",
		promise: "none accepted; 10 million fuzzed inputs for each parser without a panic",
	},
	{
		number:  29,
		trial:   "every route with every role",
		promise: "covered by a generated test; routes of operators out of reach on the data port",
	},
}
