package dictionary

import (
	"bytes"
	"slices"
)

const (
	// A trial uses trialSamples samples, each with the start of one value.
	trialSamples = 32
	sampleBytes  = 1 << 10
	// The distance between two samples doubles with each trial, up to about 1<<maxStrideShift values. So the
	// first dictionary comes early, and later trials cost almost nothing.
	maxStrideShift = 10
)

// A Trainer samples the values that are written, and decides how to compress them. Its zero value is ready
// for use. It is not safe for concurrent use.
//
// Each trial compares the current dictionary with a candidate, which consists of the previous trial's
// samples. Values that resemble each other only for a moment therefore cause no new dictionary.
type Trainer struct {
	trials, skip int
	samples      [][]byte
	candidate    []byte
}

// A Decision is the result of a trial.
type Decision struct {
	// Pays reports whether the current dictionary saves enough space to be used.
	Pays bool
	// Better is the content for a dictionary that saves clearly more, or nil.
	Better []byte
}

// Observe counts a value, and reports whether the caller must now call [Trainer.RunTrial].
func (t *Trainer) Observe(value []byte) bool {
	if t.skip--; t.skip >= 0 {
		return false
	}
	// The distance varies, because clients often write several kinds of values in a fixed order.
	t.skip = 1<<min(t.trials, maxStrideShift) - 1 - len(t.samples)%3
	t.samples = append(t.samples, bytes.Clone(value[:min(len(value), sampleBytes)]))
	return len(t.samples) == trialSamples
}

// RunTrial compresses the samples with the current dictionary, which may be nil, and with the candidate.
func (t *Trainer) RunTrial(current *Dictionary) Decision {
	plain, withCurrent := t.measureSamples(nil), t.measureSamples(current)
	d := Decision{Pays: SavesEnough(withCurrent, plain)}
	// A dictionary stays until a forced compaction, so a small gain does not justify another one.
	if t.measureSamples(New(0, t.candidate)) <= withCurrent*4/5 {
		d.Better = t.candidate
	}
	t.trials, t.samples, t.candidate = t.trials+1, nil, slices.Concat(t.samples...)
	return d
}

// measureSamples returns the bytes that the samples take with a dictionary, or uncompressed if it is nil.
func (t *Trainer) measureSamples(d *Dictionary) (total int) {
	var buffer []byte
	for _, sample := range t.samples {
		size := len(sample)
		if d != nil {
			buffer = d.Compress(buffer, sample)
			size = min(size, len(buffer))
		}
		total += size
	}
	return total
}
