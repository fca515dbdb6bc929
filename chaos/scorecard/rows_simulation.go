package main

// simulationRows run the deterministic simulation, in virtual time.
var simulationRows = []row{
	{
		number:   1,
		scenario: "deterministic simulation of whole clusters",
		promise: "2,000 seeds per run; the same seed gives the same trace; " +
			"a million faults and a hundred million operations in total, counted by kind",
		short:      "TRIALS=all " + goTest("./internal/sim", "TestSim|TestOneSeedOneTrace") + " -sim.seeds=500",
		full:       "TRIALS=all " + goTest("./internal/sim", "TestSim|TestOneSeedOneTrace") + " -sim.for=110m",
		fullFactor: 4800,
	},
	{
		number:   2,
		scenario: "bugs planted to test the checkers",
		promise: "every planted bug and every generated mutant of the merge, quorum and token code is caught; " +
			"no false alarm in 100 clean runs",
		short: "TRIALS=all " + goTest("./internal/sim", "TestNoFalseAlarm") +
			" && go run ./internal/sim/mutants -only='one answer too few'",
		full: goTest("./internal/sim", "TestNoFalseAlarm") +
			" -sim.clean && go run ./internal/sim/mutants && go run ./internal/sim/mutants -mechanical",
		fullFactor: 300,
	},
}
