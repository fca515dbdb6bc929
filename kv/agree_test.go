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
		{"single node", nil, 0, nil, 0, 0, 0},
		{"all nodes start, this one far ahead", nil, 0, []Reading{starts(-10 * m), starts(-10 * m)}, -10 * m, -10 * m, 10 * m},
		{"all nodes start, another far ahead", nil, 0, []Reading{starts(0), starts(10 * m)}, 0, 0, 0},
		{"this node starts with a fast clock", nil, 0, []Reading{reads(-m/2, -m/2), reads(-m/2, -m/2)}, -m / 2, -m / 2, 0},
		{"hybrid time is ahead of the time of day", nil, 0, []Reading{reads(0, m/2), reads(0, m/2)}, m / 2, 0, 0},
		{"hybrid time is far ahead of the time of day", nil, 0, []Reading{reads(0, 9*m), reads(0, 9*m)}, 9 * m, 0, 0},
		{"this node starts far ahead of its only peer", nil, 0, []Reading{reads(-9*m, -9*m)}, -9 * m, 0, 9 * m},
		{"all nodes were suspended", []Reading{reads(0, 0), reads(0, 0)}, 9 * m, []Reading{reads(9*m, 0), reads(9*m, 0)}, 9 * m, 9 * m, 0},
		{"two nodes start with different clocks", nil, 0, []Reading{starts(10 * m)}, 0, 0, -10 * m},
		{"system clock jumps", []Reading{reads(0, 0), reads(0, 0)}, 5 * m, []Reading{reads(0, 0), reads(0, 0)}, 0, 0, 5 * m},
		{"single node, small clock jump", []Reading{}, m / 2, nil, 0, m / 2, 0},
		{"single node, large clock jump", []Reading{}, 5 * m, nil, 5 * m, 5 * m, 0},
		{"all clocks jump backward", []Reading{reads(0, 0), reads(0, 0)}, -9 * m, []Reading{reads(-9*m, 0), reads(-9*m, 0)}, 0, -9 * m, 0},
		{"this node was suspended", []Reading{reads(0, 0), reads(0, 0)}, 5 * m, []Reading{reads(5*m, 5*m), reads(5*m, 5*m)}, 5 * m, 5 * m, 0},
		{"this node ran alone, far ahead", []Reading{}, 0, []Reading{reads(-5*m, -5*m), reads(-5*m, -5*m)}, -5 * m, -5 * m, 5 * m},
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
