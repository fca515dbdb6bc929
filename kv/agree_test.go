package kv

import (
	"testing"
	"time"
)

const m = time.Minute // shorthand for the table in TestAgree

func TestAgree(t *testing.T) {
	reads := func(machine, hybrid time.Duration) Reading {
		return Reading{Machine: machine, Hybrid: hybrid, Runs: true}
	}
	starts := func(machine time.Duration) Reading { return Reading{Machine: machine, Hybrid: machine} }
	for _, tt := range []struct {
		name        string
		before      []Reading // readings from an earlier synchronization; nil if the node is just starting
		machine     time.Duration
		others      []Reading
		hybrid, day time.Duration
		off         time.Duration
	}{
		{"alone", nil, 0, nil, 0, 0, 0},
		{"all start, this one is far ahead", nil, 0, []Reading{starts(-10 * m), starts(-10 * m)}, -10 * m, -10 * m, 10 * m},
		{"all start, another one is far ahead", nil, 0, []Reading{starts(0), starts(10 * m)}, 0, 0, 0},
		{"this one starts, and is ahead", nil, 0, []Reading{reads(-m/2, -m/2), reads(-m/2, -m/2)}, -m / 2, -m / 2, 0},
		{"the others run ahead of the day", nil, 0, []Reading{reads(0, m/2), reads(0, m/2)}, m / 2, 0, 0},
		{"the others run far ahead of the day", nil, 0, []Reading{reads(0, 9*m), reads(0, 9*m)}, 9 * m, 0, 0},
		{"this one starts and is far ahead of the only other one", nil, 0, []Reading{reads(-9*m, -9*m)}, -9 * m, 0, 9 * m},
		{"all slept", []Reading{reads(0, 0), reads(0, 0)}, 9 * m, []Reading{reads(9*m, 0), reads(9*m, 0)}, 9 * m, 9 * m, 0},
		{"two start that differ", nil, 0, []Reading{starts(10 * m)}, 0, 0, -10 * m},
		{"the machine was set", []Reading{reads(0, 0), reads(0, 0)}, 5 * m, []Reading{reads(0, 0), reads(0, 0)}, 0, 0, 5 * m},
		{"the machine of one that is alone was set a little", []Reading{}, m / 2, nil, 0, m / 2, 0},
		{"the machine of one that is alone was set", []Reading{}, 5 * m, nil, 5 * m, 5 * m, 0},
		{"all machines were set back", []Reading{reads(0, 0), reads(0, 0)}, -9 * m, []Reading{reads(-9*m, 0), reads(-9*m, 0)}, 0, -9 * m, 0},
		{"it slept", []Reading{reads(0, 0), reads(0, 0)}, 5 * m, []Reading{reads(5*m, 5*m), reads(5*m, 5*m)}, 5 * m, 5 * m, 0},
		{"it ran alone, far ahead", []Reading{}, 0, []Reading{reads(-5*m, -5*m), reads(-5*m, -5*m)}, -5 * m, -5 * m, 5 * m},
	} {
		c, own := newTestClock()
		if tt.before != nil {
			c.Agree(0, tt.before)
			c.Stamp()
		}
		off := c.Agree(tt.machine, tt.others).Off(tt.machine)
		if hybrid, day := c.Time().Sub(*own), c.Day().Sub(*own); (hybrid-tt.hybrid).Abs() > time.Millisecond || day != tt.day || off != tt.off {
			t.Errorf("%s: hybrid time %v, time of day %v, off by %v, want %v, %v, %v", tt.name, hybrid, day, off, tt.hybrid, tt.day, tt.off)
		}
	}
}
