package main

// simulationRows run in virtual time.
var simulationRows = []row{
	{
		number:     1,
		scenario:   "whole clusters in virtual time",
		promise:    "2,000 seeds a run; one seed gives one trace; a million faults and a hundred million operations in all, counted by kind",
		short:      "TRIALS=all " + goTest("./internal/sim", "TestSim|TestOneSeedOneTrace") + " -sim.seeds=500",
		full:       "TRIALS=all " + goTest("./internal/sim", "TestSim|TestOneSeedOneTrace") + " -sim.for=110m",
		fullFactor: 4800,
	},
	{
		number:   2,
		scenario: "bugs planted for the checkers",
		promise:  "every planted bug and every mechanical mutant of merge, quorum and token is caught; no false alarm in 100 clean runs",
		short: "TRIALS=all " + goTest("./internal/sim", "TestNoFalseAlarm") +
			" && go run ./internal/sim/mutants -only='one answer too few'",
		full:       goTest("./internal/sim", "TestNoFalseAlarm") + " -sim.clean && go run ./internal/sim/mutants && go run ./internal/sim/mutants -mechanical",
		fullFactor: 300,
	},
}
