package deadline

import "time"

// Backoff computes the delays between the attempts of an operation, which double from Initial up to Max. It has no
// state, and reads no clock or random source. The caller decides whether a retry is safe, and waits, usually with
// [Sleep]. Both fields must be positive.
type Backoff struct {
	Initial, Max time.Duration
}

// Delay returns how long to wait after the given number of consecutive failures. It is 0 if there were none.
func (b Backoff) Delay(failures int) time.Duration {
	switch doublings := failures - 1; {
	case doublings < 0:
		return 0
	case b.Initial > b.Max>>doublings: // shifting Initial instead could overflow
		return b.Max
	default:
		return b.Initial << doublings
	}
}
